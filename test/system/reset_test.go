//go:build e2e

package system

import (
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"trivet/test/kit/harness"
)

// startRejectingServer starts a server that responds with 413 and closes without
// reading the whole request, which makes the kernel send a reset. It returns the port.
func startRejectingServer(t *testing.T) int {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	t.Cleanup(func() { ln.Close(); wg.Wait() })
	wg.Go(func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			_ = conn.SetDeadline(time.Now().Add(waitTimeout))
			// Read almost everything: curl ignores the response if its upload fails.
			if _, err := io.ReadFull(conn, make([]byte, rejectedBodySize)); err == nil {
				_, _ = io.WriteString(conn, "HTTP/1.1 413 Too large\r\nContent-Length: 0\r\n\r\n")
			}
			conn.Close()
		}
	})
	return ln.Addr().(*net.TCPAddr).Port
}

const rejectedBodySize = 30 << 10

// TestResponseBeforeResetIsDelivered checks that a reset does not overtake the response
// that the local process sent just before it.
func TestResponseBeforeResetIsDelivered(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	port := startRejectingServer(t)
	for name, path := range map[string]string{"direct": "auto", "relay": "relay"} {
		t.Run(name, func(t *testing.T) {
			i := c.StartIntercept(t, harness.InterceptOptions{Name: name, LocalPort: port, Args: []string{"--via", path}})
			i.Await(t, waitTimeout, "active", 0)
			defer i.Interrupt(t)
			if name == "direct" {
				c.AwaitDirect(t)
			}
			for n := range 40 {
				r := c.Curl(harness.Deadline(t, waitTimeout), t, "--data-binary", strings.Repeat("x", rejectedBodySize), "-w", "%{http_code}", c.V4.URL(""))
				if r.Code != harness.CurlOK || r.Out != "413" {
					t.Errorf("request %d: curl exited with %d and printed %q, %q; want 413", n, r.Code, r.Out, r.Err)
				}
			}
		})
	}
}
