//go:build e2e

package takeover

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"trivet/test/kit/netnstest"
)

// echo answers each request on c with its body and the name of the server.
func echo(c net.Conn, name string) {
	for in := bufio.NewReader(c); ; {
		req, err := http.ReadRequest(in)
		if err != nil {
			return
		}
		body, _ := io.ReadAll(req.Body)
		_, _ = fmt.Fprintf(c, "HTTP/1.1 200 OK\r\nServer: %s\r\nContent-Length: %d\r\n\r\n%s", name, len(body), body)
	}
}

// callUntilMoved sends requests back to back, each in two writes, until the node answers one.
// It returns the time of the slowest.
func (f *fixture) callUntilMoved(size int) (slowest time.Duration) {
	head, body, _ := strings.Cut(post(size), "\r\n\r\n")
	_ = f.caller.SetDeadline(time.Now().Add(time.Minute))
	for in := bufio.NewReader(f.caller); ; {
		start := time.Now()
		_, _ = io.WriteString(f.caller, head+"\r\n\r\n")
		_, _ = io.WriteString(f.caller, body)
		resp, err := http.ReadResponse(in, nil)
		if err != nil {
			f.Errorf("request of %d bytes: %v", size, err)
			return slowest
		}
		if got, _ := io.ReadAll(resp.Body); string(got) != body {
			f.Errorf("a body of %d bytes has changed", size)
		}
		slowest = max(slowest, time.Since(start))
		if resp.Header.Get("Server") == "node" {
			return slowest
		}
	}
}

func TestPoolWithoutPauses(t *testing.T) {
	ns := netnstest.New(t).NS
	pool := map[uint64]*fixture{}
	var w *Watcher
	start := make(chan struct{})
	var callers sync.WaitGroup
	slowest := make([]time.Duration, 2*maxHeld)
	for i := range slowest {
		f := connect(t, ns, []string{"127.0.0.1", "::1"}[i%2])
		f.watcher = w
		f.watch()
		w, pool[f.cookie] = f.watcher, f
		f.must(f.caller.(*net.TCPConn).SetNoDelay(i%3 > 0))
		go echo(f.server, "application")
		callers.Go(func() {
			<-start
			slowest[i] = f.callUntilMoved([]int{0, 100, 8000, 100_000, 400_000}[i%5])
		})
	}
	close(start)
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		callers.Wait()
		cancel()
	}()
	err := w.Serve(ctx, time.Now().Add(time.Hour), func(e Event) {
		if e.Movable {
			f := pool[e.Cookie]
			if moved, err := w.Move(f.socket, f.listener); err == nil {
				t.Cleanup(func() { moved.Close() })
				w.Forget(e.Cookie)
				go echo(moved, "node")
			}
		}
	})
	if err != nil {
		t.Error(err)
	}
	callers.Wait()
	t.Logf("the slowest request took %v", slices.Max(slowest))
}
