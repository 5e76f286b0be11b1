//go:build e2e

package system

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// TestFiltersShareAPort sends marked and unmarked requests on the same connections while
// intercepts come and go, a client and a server die, and the node is upgraded.
func TestFiltersShareAPort(t *testing.T) {
	harness.Require(t, harness.NGINX)
	c := harness.StartServers(t)
	c.NodeBinary = filepath.Join(c.Dir, "trivet")
	installBinary(t, c.NodeBinary)
	c.StartAppAndNode(t)
	start := func(name string, port int, args ...string) *harness.Intercept {
		i := c.StartIntercept(t, harness.InterceptOptions{Name: name, LocalPort: port, Args: args})
		i.Await(t, waitTimeout, "active", 0)
		return i
	}
	old, caller := newReusingCaller(t, c.V4), newReusingCaller(t, c.V4)
	old.want("X-Dev: ann", harness.App)
	ann := start("ann", harness.StartLocal(t).Port, "--header", "x-dev=ann", "--via", "relay")
	wait.For(t, waitTimeout, "the old connection is moved", func() error { return old.get("X-Dev: ann", harness.Local) })
	load := startMixedLoad(t, c.V4, c.V6)

	bobPort, _ := serveName(t, "bob")
	bob := start("bob", bobPort, "--key", "bob", "--method", "get")
	old.want("Baggage: trivet=bob", "bob")
	caller.want("Baggage: a=b, trivet=bob", "bob")
	caller.want("Baggage: trivet=bobby", harness.App)
	checkFilterCommands(t, c)
	_, _ = io.WriteString(openConn(t, c.V6), "\x16\x03\x01")
	awaitEventText(t, bob, "warning", "TLS connections")

	tapPort, copies := serveName(t, "tap")
	tap := start("tap", tapPort, "--wiretap", "--header", "x-tap=1")
	caller.want("X-Tap: 1", harness.App)
	awaitAtLeast(t, "copies", copies, 1)
	tap.Interrupt(t)
	deaf := start("deaf", harness.FreePort(t), "--wiretap", "--header", "x-tap=1")
	caller.want("X-Tap: 1", harness.App)
	awaitEventText(t, deaf, "fallback", "dropped the copy of 1 request")
	deaf.Interrupt(t)

	if err := bob.Signal(syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	// The first returns once the client is absent, the second once it is marked so.
	for range 2 {
		wait.For(t, waitTimeout, "the filter of a dead client is skipped", func() error {
			fresh := newReusingCaller(t, c.V4)
			defer fresh.close()
			return fresh.get("Baggage: trivet=bob", harness.App)
		})
	}
	caller.want("Baggage: trivet=bob", harness.App)
	c.MustRun(t, "stop", "bob")
	if err := c.Dev.Servers[0].Kill(); err != nil {
		t.Fatal(err)
	}
	load.awaitProgress()
	installBinary(t, c.NodeBinary)
	upgradeNode(t, c)
	load.awaitProgress()

	load.onlyUnmarked.Store(true)
	load.awaitProgress()
	last := newReusingCaller(t, c.V6)
	last.want("X-Dev: ann", harness.Local)
	ann.Interrupt(t)
	wait.For(t, waitTimeout, "the filter is gone", func() error { return last.get("X-Dev: ann", harness.App) })
	if last.conn == nil {
		t.Error("a caller had to reconnect after the last filter")
	}
	load.awaitProgress()
}

func checkFilterCommands(t *testing.T, c *harness.Cluster) {
	const create, why = "intercept --name eve -p 1:" + harness.PortName + " " + harness.Workload, "status " + harness.Workload
	for command, want := range map[string]string{
		create + " --header x-dev=^an":  `:ann" of client`,
		create + " --header x-dev=^a(":  "at position 3",
		create + " --key eve --replace": "needs --all",
		"list":                          "key=bob, method=GET",
		why + " -H baggage=trivet=bob":  "goes to intercept bob",
		why + " --header x-dev=al":      `needs x-dev=ann, but the value is "al"`,
	} {
		r := c.Trivet(t, harness.ClientContext, strings.Fields(command)...)
		if !strings.Contains(r.Out+r.Err, want) || (r.Code != 0) != strings.HasPrefix(command, create) {
			t.Errorf("%s: exit code %d, %s%s; want %q", command, r.Code, r.Out, r.Err, want)
		}
	}
}

func awaitEventText(t *testing.T, i *harness.Intercept, kind, text string) {
	t.Helper()
	wait.For(t, waitTimeout, "an event says "+text, func() error {
		if events := fmt.Sprint(i.Events(kind, 0)); !strings.Contains(events, text) {
			return fmt.Errorf("%s events: %s", kind, events)
		}
		return nil
	})
}

func awaitAtLeast(t *testing.T, name string, counter *atomic.Int64, want int64) {
	t.Helper()
	wait.For(t, waitTimeout, name+" arrive", func() error {
		if got := counter.Load(); got < want {
			return fmt.Errorf("%d of %d", got, want)
		}
		return nil
	})
}

// serveName starts a local process that responds with name.
func serveName(t *testing.T, name string) (port int, requests *atomic.Int64) {
	requests = new(atomic.Int64)
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		requests.Add(1)
		_, _ = io.WriteString(w, name)
	}))
	t.Cleanup(s.Close)
	return s.Listener.Addr().(*net.TCPAddr).Port, requests
}

// A reusingCaller never retries, and reconnects only after "Connection: close".
type reusingCaller struct {
	t    *testing.T
	from *harness.Downstream
	conn *harness.Conn
}

func newReusingCaller(t *testing.T, from *harness.Downstream) *reusingCaller {
	c := &reusingCaller{t: t, from: from}
	t.Cleanup(c.close)
	return c
}

func (c *reusingCaller) close() {
	if c.conn != nil {
		c.conn.Close()
		c.conn = nil
	}
}

func (c *reusingCaller) get(header, backend string) (err error) {
	if c.conn == nil {
		c.conn, err = c.from.Dial(context.Background())
		if err != nil {
			return err
		}
	}
	_ = c.conn.SetDeadline(time.Now().Add(waitTimeout))
	_, _ = fmt.Fprintf(c.conn, "GET /index.html HTTP/1.1\r\nHost: shop\r\n%s\r\n\r\n", header)
	resp, err := http.ReadResponse(bufio.NewReader(c.conn), nil)
	if err != nil {
		return fmt.Errorf("request with %q: %w", header, err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if resp.Close {
		c.close()
	}
	if err == nil && strings.TrimSpace(string(body)) != backend {
		return fmt.Errorf("request with %q: got %s, %q; want %s", header, resp.Status, body, backend)
	}
	return err
}

func (c *reusingCaller) want(header, backend string) {
	c.t.Helper()
	if err := c.get(header, backend); err != nil {
		c.t.Fatal(err)
	}
}

// A mixedLoad alternates between requests for the application and for ann until the test ends.
type mixedLoad struct {
	t            *testing.T
	rounds       []atomic.Int64 // by caller
	onlyUnmarked atomic.Bool
}

func startMixedLoad(t *testing.T, from ...*harness.Downstream) *mixedLoad {
	l := &mixedLoad{t: t, rounds: make([]atomic.Int64, len(from))}
	var wg sync.WaitGroup
	for i, d := range from {
		caller := newReusingCaller(t, d)
		wg.Go(func() {
			for pace := time.Tick(5 * time.Millisecond); t.Context().Err() == nil; <-pace {
				err := caller.get("X-Dev: other", harness.App)
				if err == nil && !l.onlyUnmarked.Load() {
					err = caller.get("X-Dev: ann", harness.Local)
				}
				if err != nil {
					t.Error(err)
					return
				}
				l.rounds[i].Add(1)
			}
		})
	}
	t.Cleanup(wg.Wait)
	l.awaitProgress()
	return l
}

func (l *mixedLoad) awaitProgress() {
	l.t.Helper()
	for i := range l.rounds {
		awaitAtLeast(l.t, "responses", &l.rounds[i], l.rounds[i].Load()+20)
	}
}
