//go:build linux

package core

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"golang.org/x/sync/errgroup"

	"trivet/dev/devenv"
	"trivet/test/kit/wait"
)

const laptopAnswer = "laptop "

// startLaptop starts the developer's process, which echoes requests after laptopAnswer.
func startLaptop(t *testing.T) *net.TCPAddr {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body) // the caller compares the echo
		fmt.Fprintf(w, "%s%s.", laptopAnswer, body)
	}))
	t.Cleanup(server.Close)
	return server.Listener.Addr().(*net.TCPAddr)
}

// The leader, which is also the tunnel's relay, dies while callers are busy. Every request
// must be answered intact, without a retry.
func TestInterceptUnderLoad(t *testing.T) {
	c := startCluster(t)
	port := fmt.Sprint(startLaptop(t).Port)
	cli := c.start(c.NewProcess("intercept", "intercept", devenv.SampleName, "--all", "--port", port, "--via", "relay"))
	c.awaitOutput(cli, 0, "is active")
	sample, err := url.Parse(c.URLs[0])
	must(t, err)

	ctx, stop := context.WithCancel(c.ctx)
	defer stop()
	load, ctx := errgroup.WithContext(ctx)
	callers := make([]*caller, 8)
	for i := range callers {
		callers[i] = &caller{address: sample.Host, keepAlive: i%2 == 0}
		load.Go(func() error { return callers[i].run(ctx) })
	}
	awaitProgress := func() {
		t.Helper()
		for _, caller := range callers {
			if err := caller.awaitIntercepted(ctx, 20); err != nil {
				t.Fatal(errors.Join(load.Wait(), err))
			}
		}
	}
	awaitProgress()
	c.killAsLeader(c.findRelay())
	awaitProgress()
	stop()
	must(t, load.Wait())

	must(t, cli.Stop())
	c.awaitAnswer("", devenv.SampleAnswer)
	_, err = c.operators.SameState(c.ctx)
	must(t, err)
}

// A caller sends numbered requests, on one connection or on a new one for each. It does
// without http.Client, which would hide a broken connection by opening another.
type caller struct {
	address   string
	keepAlive bool
	// intercepted counts the answers from the laptop.
	intercepted atomic.Int64
}

// run sends requests until one fails or ctx is done. It completes the last one.
func (c *caller) run(ctx context.Context) (err error) {
	for err == nil && ctx.Err() == nil {
		err = c.useConnection(ctx)
	}
	return err
}

func (c *caller) useConnection(ctx context.Context) error {
	conn, err := net.Dial("tcp", c.address)
	if err != nil {
		return err
	}
	defer conn.Close()
	deadline, _ := ctx.Deadline()
	if err := conn.SetDeadline(deadline); err != nil {
		return err
	}
	for n := 0; ctx.Err() == nil; n++ {
		body := strings.Repeat(fmt.Sprint(conn.LocalAddr(), "#", n, " "), 100)
		answer, err := post(conn, body)
		switch {
		case err != nil:
			return fmt.Errorf("request %d of a connection: %w", n, err)
		case n == 0 && strings.HasPrefix(answer, devenv.SampleAnswer):
			// On a starved machine, the node leaves new connections to the application.
			return nil
		case answer != laptopAnswer+body+".":
			return fmt.Errorf("request %d of a connection: wrong answer %q", n, answer)
		}
		c.intercepted.Add(1)
		if !c.keepAlive {
			break
		}
	}
	return nil
}

// awaitIntercepted waits for n more answers from the laptop.
func (c *caller) awaitIntercepted(ctx context.Context, n int64) error {
	before := c.intercepted.Load()
	return wait.Poll(ctx, func() error {
		if got := c.intercepted.Load() - before; got < n {
			return fmt.Errorf("the laptop answered %d requests of a caller, want %d", got, n)
		}
		return nil
	})
}

func post(conn net.Conn, body string) (string, error) {
	if _, err := fmt.Fprintf(conn, "POST / HTTP/1.1\r\nHost: sample\r\nContent-Length: %d\r\n\r\n%s", len(body), body); err != nil {
		return "", err
	}
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	answer, err := io.ReadAll(resp.Body)
	return string(answer), err
}
