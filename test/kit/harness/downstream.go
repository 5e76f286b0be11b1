//go:build linux

package harness

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"trivet/dev/launch"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// Names of the backends that can serve a request.
const (
	// App is the nginx in the pod.
	App = "app"
	// Local is the developer's process, which receives intercepted traffic.
	Local = "local"
)

// requestTimeout exceeds the five seconds for which the node may hold a connection
// before passing it to the application.
const requestTimeout = 8 * time.Second

// A Response is the outcome of one HTTP request on a new connection.
type Response struct {
	Start, End time.Time
	// Backend is App or Local, or empty if Err is set.
	Backend string
	Err     error
}

// Latency returns the duration of the request, including connection setup.
func (r Response) Latency() time.Duration { return r.End.Sub(r.Start) }

// String describes the outcome for test output.
func (r Response) String() string {
	if r.Err != nil {
		return fmt.Sprintf("error after %s: %v", r.Latency().Round(time.Millisecond), r.Err)
	}
	return fmt.Sprintf("served by %s after %s", r.Backend, r.Latency().Round(time.Millisecond))
}

// A Conn is a keep-alive HTTP connection from a [Downstream].
type Conn struct {
	net.Conn
	br *bufio.Reader
	// Closing is set once a response has announced the end of the connection.
	Closing bool
}

// A Downstream is a caller of the application: it connects from one network
// namespace to one address. It is safe for concurrent use.
type Downstream struct {
	ns *netnstest.Namespace
	to netip.AddrPort
}

// NewDownstream returns a Downstream that dials to from the namespace from.
func NewDownstream(from *netnstest.Namespace, to netip.AddrPort) *Downstream {
	return &Downstream{from, to}
}

// Addr returns the address that d connects to.
func (d *Downstream) Addr() netip.AddrPort { return d.to }

// connLifetime is longer than any test uses a connection.
const connLifetime = 5 * time.Minute

// Dial opens a connection. It has a deadline, so that a lost byte fails a test and does not hang it.
func (d *Downstream) Dial(ctx context.Context) (*Conn, error) {
	conn, err := launch.Dial(ctx, d.ns.NS, d.to.String())
	if err != nil {
		return nil, err
	}
	return &Conn{Conn: conn, br: bufio.NewReader(conn)}, conn.SetDeadline(time.Now().Add(connLifetime))
}

// Get sends one request on a new connection.
func (d *Downstream) Get(ctx context.Context) Response {
	out := Response{Start: time.Now()}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	out.Backend, out.Err = d.get(ctx)
	out.End = time.Now()
	return out
}

func (d *Downstream) get(ctx context.Context) (backend string, err error) {
	conn, err := d.Dial(ctx)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	return conn.Get(ctx)
}

// Get requests index.html and returns the name of the backend that served it. The
// connection stays open.
func (c *Conn) Get(ctx context.Context) (backend string, err error) {
	stop := context.AfterFunc(ctx, func() { _ = c.SetDeadline(time.Now()) })
	defer stop()
	defer func() {
		if err != nil && ctx.Err() != nil {
			err = errors.Join(ctx.Err(), err)
		}
	}()
	if _, err := fmt.Fprintf(c, "GET /index.html HTTP/1.1\r\nHost: shop\r\n\r\n"); err != nil {
		return "", err
	}
	resp, err := http.ReadResponse(c.br, nil)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	c.Closing = resp.Close
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return "", err
	}
	backend = strings.TrimSpace(string(body))
	if resp.StatusCode != http.StatusOK || (backend != App && backend != Local) {
		return "", fmt.Errorf("unexpected response: %s, %q", resp.Status, body)
	}
	return backend, nil
}

// GetConcurrently sends n concurrent requests, spread over downstreams.
func GetConcurrently(ctx context.Context, n int, downstreams ...*Downstream) []Response {
	out := make([]Response, n)
	var wg sync.WaitGroup
	for i := range out {
		wg.Go(func() { out[i] = downstreams[i%len(downstreams)].Get(ctx) })
	}
	wg.Wait()
	return out
}

// CheckBackend returns an error unless backend served all the responses.
func CheckBackend(responses []Response, backend string) error {
	for i, r := range responses {
		if r.Err != nil || r.Backend != backend {
			return fmt.Errorf("request %d of %d: %v, want backend %s", i+1, len(responses), r, backend)
		}
	}
	return nil
}

// loadWorkers is the concurrency of a Load.
const loadWorkers = 4

// A Load sends requests back to back until it is stopped.
type Load struct {
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu        sync.Mutex
	responses []Response // guarded by mu
}

// Each request holds one of Linux's 28,232 source ports for a minute of TIME-WAIT. A Load that has
// sent loadBurst requests therefore slows down to loadRate per second, which always leaves some free.
const loadBurst, loadRate = 14_000, 200

// StartLoad starts a Load. The caller must call Stop.
func StartLoad(downstreams ...*Downstream) *Load {
	ctx, cancel := context.WithCancel(context.Background())
	l := &Load{cancel: cancel}
	ports := rate.NewLimiter(loadRate, loadBurst)
	for i := range loadWorkers {
		d := downstreams[i%len(downstreams)]
		l.wg.Go(func() {
			for ports.Wait(ctx) == nil {
				resp := d.Get(context.WithoutCancel(ctx))
				l.mu.Lock()
				l.responses = append(l.responses, resp)
				l.mu.Unlock()
			}
		})
	}
	return l
}

// Await waits until backend has served n requests that started after the given
// time.
func (l *Load) Await(ctx context.Context, n int, backend string, after time.Time) error {
	return wait.Poll(ctx, func() error {
		if got := l.count(backend, after); got < n {
			return fmt.Errorf("%d of %d requests served by %s", got, n, backend)
		}
		return nil
	})
}

func (l *Load) count(backend string, after time.Time) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	n := 0
	for _, r := range l.responses {
		if r.Err == nil && r.Backend == backend && r.Start.After(after) {
			n++
		}
	}
	return n
}

// Stop waits for the requests in flight and returns all responses. It is
// idempotent.
func (l *Load) Stop() []Response {
	l.cancel()
	l.wg.Wait()
	return l.responses
}

// StartedAfter returns the responses to requests that started after the given time.
func StartedAfter(responses []Response, at time.Time) []Response {
	var out []Response
	for _, r := range responses {
		if r.Start.After(at) {
			out = append(out, r)
		}
	}
	return out
}

// MaxLatency returns the highest latency among responses.
func MaxLatency(responses []Response) time.Duration {
	var longest time.Duration
	for _, r := range responses {
		longest = max(longest, r.Latency())
	}
	return longest
}
