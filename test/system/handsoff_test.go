//go:build e2e

package system

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	"trivet/internal/sys/netns"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

const echoAppPort = 9092

// startEchoApp serves a port of the pod from this process. It answers with the path, the caller's
// address and the body, after the delay and with the status that the query asks for.
func startEchoApp(t *testing.T, c *harness.Cluster) (v4, v6 *harness.Downstream) {
	ln, err := netns.Listen(t.Context(), c.Pod.NS, "tcp", fmt.Sprint(":", echoAppPort))
	requireNoError(t, err)
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		delay, _ := time.ParseDuration(r.URL.Query().Get("delay"))
		time.Sleep(delay)
		w.Header().Set("X-Path", r.URL.Path)
		w.Header().Set("X-Caller", r.RemoteAddr)
		if status, err := strconv.Atoi(r.URL.Query().Get("status")); err == nil {
			w.WriteHeader(status)
		}
		_, _ = w.Write(body)
	})}
	go func() { _ = server.Serve(ln) }()
	t.Cleanup(func() { server.Close() })
	at := func(d *harness.Downstream) *harness.Downstream {
		return harness.NewDownstream(c.DownstreamNS, netip.AddrPortFrom(d.Addr().Addr(), echoAppPort))
	}
	return at(c.V4), at(c.V6)
}

// An echoConn is a connection to that application.
type echoConn struct {
	net.Conn
	in *bufio.Reader
}

func dialEcho(ctx context.Context, d *harness.Downstream) (*echoConn, error) {
	conn, err := d.Dial(ctx)
	if err != nil {
		return nil, err
	}
	return &echoConn{conn, bufio.NewReader(conn)}, conn.SetDeadline(time.Now().Add(2 * time.Minute))
}

func (c *echoConn) send(path, query, body string) error {
	_, err := fmt.Fprintf(c, "POST %s?%s HTTP/1.1\r\nHost: shop\r\nContent-Type: text/plain\r\nContent-Length: %d\r\n\r\n%s", path, query, len(body), body)
	return err
}

// receive checks that the next response is the one to a request, and that the application saw this very caller.
func (c *echoConn) receive(path, body string) error {
	resp, err := http.ReadResponse(c.in, nil)
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	got, err := io.ReadAll(resp.Body)
	if resp.Header.Get("X-Path") != path || resp.Header.Get("X-Caller") != c.LocalAddr().String() || string(got) != body || resp.Close {
		return fmt.Errorf("%s from %v got %v and %d bytes, %w", path, c.LocalAddr(), resp.Header, len(got), err)
	}
	return err
}

func (c *echoConn) call(path, query, body string) error {
	if err := c.send(path, query, body); err != nil {
		return err
	}
	return c.receive(path, body)
}

// callOnce is like call on a connection of its own.
func callOnce(ctx context.Context, d *harness.Downstream, path, query, body string) error {
	conn, err := dialEcho(ctx, d)
	if err != nil {
		return err
	}
	defer conn.Close()
	return conn.call(path, query, body)
}

func openEcho(t *testing.T, d *harness.Downstream) *echoConn {
	t.Helper()
	conn, err := dialEcho(t.Context(), d)
	requireNoError(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn
}

func startCatch(t *testing.T, c *harness.Cluster, port int, args ...string) *backgroundCLI {
	t.Helper()
	p := startCLI(t, "catch", c.Env(harness.ClientContext), append([]string{"catch", harness.Workload, "-p", fmt.Sprint(port)}, args...)...)
	p.await(t, "Waiting for requests")
	return p
}

// A savedExchange is an entry of a HAR file.
type savedExchange struct {
	Request struct {
		URL      string
		PostData struct{ Text string }
	}
	Response struct {
		Headers []struct{ Name, Value string }
		Content struct{ Text string }
	}
}

// readSaved returns the exchanges with the echo application by path, and checks that each has its own response.
func readSaved(t *testing.T, file string) map[string]savedExchange {
	t.Helper()
	data, err := os.ReadFile(file)
	requireNoError(t, err)
	var har struct {
		Log struct{ Entries []savedExchange }
	}
	requireNoError(t, json.Unmarshal(data, &har))
	byPath := map[string]savedExchange{}
	for _, e := range har.Log.Entries {
		path, _, _ := strings.Cut(strings.TrimPrefix(e.Request.URL, "http://shop"), "?")
		if _, repeated := byPath[path]; repeated || !strings.Contains(fmt.Sprint(e.Response.Headers), "{X-Path "+path+"}") {
			t.Errorf("%s is saved twice, or with the response of another: %v", path, e.Response.Headers)
		}
		byPath[path] = e
	}
	return byPath
}

// plantedBody returns the body of a planted failure. Some are as large as a catch keeps.
func plantedBody(n int) string {
	r := rand.New(rand.NewPCG(uint64(n), 0))
	body := make([]byte, 1+r.IntN(4000))
	if n%25 == 0 {
		body = make([]byte, 1<<20)
	}
	for i := range body {
		body[i] = "abcdefghijklm \n"[r.IntN(15)]
	}
	return string(body)
}

// TestCatchUnderLoad plants failures among 5,000 requests a second, on older and on new connections.
func TestCatchUnderLoad(t *testing.T) {
	needs.Root(t)
	const callers, planted, every = 32, 1000, 50
	c := harness.Start(t)
	v4, v6 := startEchoApp(t, c)
	bodies := make([]string, planted)
	for n := range bodies {
		bodies[n] = plantedBody(n)
	}
	// sent counts the requests since the catch is active.
	var sent atomic.Int64
	var active atomic.Bool
	limiter := rate.NewLimiter(5000, 100)
	load, ctx := errgroup.WithContext(t.Context())
	for i := range callers {
		to := []*harness.Downstream{v4, v6}[i%2]
		old := openEcho(t, to)
		load.Go(func() (err error) {
			for err == nil && sent.Load() < planted*every && limiter.Wait(ctx) == nil {
				n, path, query, body := -1, "/fine", "", "item"
				if active.Load() {
					n = int(sent.Add(1) - 1)
				}
				if n%every == 0 && n/every < planted {
					path, query, body = fmt.Sprint("/planted/", n/every), "status=500", bodies[n/every]
				}
				if n%7 == 0 {
					err = callOnce(ctx, to, path, query, body)
				} else {
					err = old.call(path, query, body)
				}
			}
			return err
		})
	}
	file := filepath.Join(c.Dir, "planted.har")
	p := startCatch(t, c, echoAppPort, "--status", "5xx", "--count", fmt.Sprint(planted), "--save", file)
	began := time.Now()
	active.Store(true)
	requireNoError(t, load.Wait())
	t.Logf("%.0f requests a second", planted*every/time.Since(began).Seconds())
	p.wantExit(t, 0, "Saved 1,?000 requests")
	saved := readSaved(t, file)
	for n, body := range bodies {
		if e := saved[fmt.Sprint("/planted/", n)]; e.Request.PostData.Text != body || e.Response.Content.Text != body {
			t.Fatalf("failure %d is saved with %d and %d bytes, want the same %d\n%s",
				n, len(e.Request.PostData.Text), len(e.Response.Content.Text), len(body), p.Stderr())
		}
	}
}

// TestCatchOfLargeBurst has more matches at once than the client keeps in memory.
func TestCatchOfLargeBurst(t *testing.T) {
	t.Parallel()
	const count = 40
	c := harness.Start(t)
	app, _ := startEchoApp(t, c)
	p := startCatch(t, c, echoAppPort, "--count", fmt.Sprint(count), "--save", filepath.Join(c.Dir, "burst.har"))
	conn, body := openEcho(t, app), plantedBody(0)
	limiter := rate.NewLimiter(50, 1) // which the node can read, and the client cannot save
	for n := range count {
		requireNoError(t, errors.Join(limiter.Wait(t.Context()), conn.call(fmt.Sprint("/burst/", n), "status=500", body)))
	}
	p.wantExit(t, 0, fmt.Sprintf("Saved %d requests", count))
}

// TestCatchBesidePipelining has callers that keep two requests in flight on older connections.
func TestCatchBesidePipelining(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	app, _ := startEchoApp(t, c)
	const query = "delay=100ms"
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var load errgroup.Group
	for i := range 5 {
		conn, path := openEcho(t, app), func(n int) string { return fmt.Sprint("/user/", i, "/", n) }
		requireNoError(t, conn.send(path(0), query, ""))
		load.Go(func() (err error) {
			for n := 0; err == nil && ctx.Err() == nil; n++ {
				err = errors.Join(conn.send(path(n+1), query, ""), conn.receive(path(n), ""))
			}
			return err
		})
	}
	// This caller is never idle either, but waits for each response.
	plain := openEcho(t, app)
	load.Go(func() (err error) {
		for n := 0; err == nil && ctx.Err() == nil; n++ {
			err = plain.call(fmt.Sprint("/plain/", n), query, "")
		}
		return err
	})
	file := filepath.Join(c.Dir, "all.har")
	p := startCatch(t, c, echoAppPort, "--status", "200", "--count", "0", "--save", file)
	p.await(t, `\d+ requests could not be checked, because responses on an older connection may belong to other requests`)
	p.await(t, "POST /plain/")
	wait.Until(t, "the status counts the connections", func() bool {
		return strings.Contains(c.MustRun(t, "status", harness.Workload, "--route", "/").Out,
			"5 older connections from "+plain.LocalAddr().(*net.TCPAddr).IP.String()+" whose requests may overlap")
	})
	stop()
	requireNoError(t, load.Wait())
	requireNoError(t, p.Stop())
	readSaved(t, file)
}

// TestCatchLeavesAnswersToApplication has a port without a listener, and heads that servers merely tolerate.
func TestCatchLeavesAnswersToApplication(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	fields := []string{
		"X-Folded: a\r\n b", "X Space: a", "Content-Length: 0\r\nContent-Length: 0", "Transfer-Encoding: identity", "X-Bare: a\nX-B: b", "NoColon",
	}
	ask := func() (answers []string) {
		for i, field := range fields {
			conn := openEcho(t, c.V4)
			_, _ = fmt.Fprintf(conn, "GET /?tolerated=%d HTTP/1.1\r\nHost: shop\r\n%s\r\n\r\n", i, field)
			line, _ := conn.in.ReadString('\n')
			answers = append(answers, line)
		}
		return answers
	}
	want := ask()
	p := startCatch(t, c, c.Nginx.Port, "-p", fmt.Sprint(echoAppPort), "--slower-than", "1ns", "--count", "0")
	if got := ask(); fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("during a catch, nginx answers %q, want %q", got, want)
	}
	for i, answer := range want {
		p.await(t, fmt.Sprintf(`GET /\?tolerated=%d: %s`, i, strings.Fields(answer)[1]))
	}
	// A load balancer tries another pod after a refusal, but not after a reset.
	closed := harness.NewDownstream(c.DownstreamNS, netip.AddrPortFrom(c.V4.Addr().Addr(), echoAppPort))
	if _, err := closed.Dial(t.Context()); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("a port without a listener: %v, want a refusal", err)
	}
}

// TestCatchCostsNothingWhenNodeFails keeps the node's processes frozen, and then dead, while callers go on.
func TestCatchCostsNothingWhenNodeFails(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	app, _ := startEchoApp(t, c)
	old := openEcho(t, app)
	requireNoError(t, old.call("/before", "", ""))
	p := startCatch(t, c, echoAppPort, "--count", "0")
	recent := openEcho(t, app)
	callAll := func(path, query, body string) {
		t.Helper()
		requireNoError(t, errors.Join(old.call(path+"/old", query, body), recent.call(path+"/recent", query, body),
			callOnce(t.Context(), app, path+"/new", query, body)))
	}
	signalNode := func(sig syscall.Signal, traffic int) {
		requireNoError(t, errors.Join(c.Node.Signal(sig), syscall.Kill(traffic, sig)))
	}
	callAll("/healthy", "status=500", "")
	p.await(t, "/healthy/new")

	traffic := c.TrafficPID(t)
	signalNode(syscall.SIGSTOP, traffic)
	for range 20 { // more than the kernel keeps for the node
		callAll("/frozen", "", strings.Repeat("x", 1<<20))
	}
	signalNode(syscall.SIGCONT, traffic)
	p.await(t, `a node fell behind and lost \d+ packets`)
	callAll("/thawed", "status=500", "")
	for _, conn := range []string{"old", "recent", "new"} {
		p.await(t, "/thawed/"+conn)
	}

	// These requests are in flight when the node dies.
	requireNoError(t, errors.Join(old.send("/dying", "delay=200ms", ""), recent.send("/dying", "delay=200ms", "")))
	_ = syscall.Kill(traffic, syscall.SIGKILL)
	requireNoError(t, c.Node.Signal(syscall.SIGKILL))
	requireNoError(t, errors.Join(old.receive("/dying", ""), recent.receive("/dying", "")))
	callAll("/dead", "", "")
}
