//go:build e2e

package conformance

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// checkSourceAddress checks the address and port that the application sees.
func checkSourceAddress(t *testing.T, c *harness.Cluster) {
	harness.Launch(t, harness.Command{Name: "sample", Path: harness.Binary(t), Args: []string{
		"sample", "--netns", c.Pod.Path, "--listen", fmt.Sprint(":", c.V4.Addr().Port()),
	}})
	// A matching request fails, as the developer's program does not run.
	wait.For(t, timeout, "the application is behind the filter", func() error {
		conn, err := c.V4.Dial(t.Context())
		if err != nil {
			return err
		}
		defer conn.Close()
		_, _ = fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: shop\r\n\r\n", matchedPath)
		resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err == nil && resp.StatusCode != http.StatusBadGateway {
			return fmt.Errorf("status %s", resp.Status)
		}
		return err
	})

	for _, from := range []*harness.Downstream{c.V4, c.V6} {
		for _, h2c := range []bool{false, true} {
			conn := dial(t, from)
			if got, err := getOn(conn, h2c); err != nil || !strings.HasSuffix(got, fmt.Sprintln(" from", conn.LocalAddr())) {
				t.Errorf("h2c = %v: response = %q, %v; want the source %v", h2c, got, err, conn.LocalAddr())
			}
		}
	}
}

func getOn(conn net.Conn, h2c bool) (string, error) {
	tr := &http.Transport{Protocols: new(http.Protocols), DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil }}
	tr.Protocols.SetHTTP1(!h2c)
	tr.Protocols.SetUnencryptedHTTP2(h2c)
	resp, err := (&http.Client{Transport: tr}).Get("http://shop/")
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return string(body), err
}
