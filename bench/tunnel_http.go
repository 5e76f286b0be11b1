//go:build linux

package bench

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"trivet/dev/devenv"
	"trivet/internal/timing/retry"
)

// answerTimeout is how long a set of connections may take to be answered.
const answerTimeout = 20 * time.Second

// wrkWarmUp lets wrk open its connections, so that their setup does not count against
// keep-alive requests.
const wrkWarmUp = 400 * time.Millisecond

// runWrk runs wrk with args, and takes the rate at nginx. Requests that did not reach nginx
// count as failed.
func runWrk(window time.Duration, args ...string) tunnelLoad {
	return func(ctx context.Context, t *testbed) (measurement, error) {
		before, err := t.nginxRequests(ctx)
		if err != nil {
			return nil, err
		}
		var out strings.Builder
		wrk := exec.CommandContext(ctx, "wrk", slices.Concat(args, []string{"-t1", "-d1m", "http://" + t.entry + "/"})...)
		wrk.Stdout, wrk.Stderr = &out, &out
		if err := t.entryHost.do(wrk.Start); err != nil {
			return nil, err
		}
		m, err := t.sampleRequests(ctx, window)
		_ = wrk.Process.Signal(os.Interrupt) // its duration could only be whole seconds
		if err := errors.Join(err, wrk.Wait()); err != nil {
			return nil, fmt.Errorf("wrk: %w: %s", err, &out)
		}
		report, err := parseWrk(out.String())
		if err != nil {
			return nil, err
		}
		after, err := t.nginxRequests(ctx)
		m[metricFailed] = report.errors + max(0, report.requests-(after-before))
		return m, err
	}
}

// sampleRequests measures nginx's request rate and each role's CPU time per request.
func (t *testbed) sampleRequests(ctx context.Context, window time.Duration) (measurement, error) {
	var readings [2]struct {
		requests float64
		at       time.Time
		usage    map[role]roleUsage
	}
	start := time.Now()
	for i, offset := range []time.Duration{wrkWarmUp, wrkWarmUp + window} {
		r := &readings[i]
		err := retry.Sleep(ctx, offset-time.Since(start))
		if err != nil {
			return nil, err
		}
		r.requests, err = t.nginxRequests(ctx)
		if err != nil {
			return nil, err
		}
		r.at = time.Now()
		r.usage, err = t.usage()
		if err != nil {
			return nil, err
		}
	}
	before, after := readings[0], readings[1]
	served := after.requests - before.requests
	m := measurement{metricRate: served / after.at.Sub(before.at).Seconds()}
	m.addCPU(metricCPUPerRequest, time.Microsecond, before.usage, after.usage, served)
	return m, nil
}

type wrkReport struct{ requests, errors float64 }

var (
	wrkTotals = regexp.MustCompile(`(\d+) requests in `)
	wrkErrors = regexp.MustCompile(`(?:connect|read|write|timeout|3xx responses:) (\d+)`)
)

func parseWrk(out string) (r wrkReport, err error) {
	totals := wrkTotals.FindStringSubmatch(out)
	if totals == nil {
		return r, fmt.Errorf("unexpected wrk output %q", out)
	}
	number := func(s string) float64 {
		n, parseErr := strconv.ParseFloat(s, 64)
		err = errors.Join(err, parseErr)
		return n
	}
	r.requests = number(totals[1])
	for _, match := range wrkErrors.FindAllStringSubmatch(out, -1) {
		r.errors += number(match[1])
	}
	return r, err
}

// nginxRequests returns the number of requests that nginx has received from callers.
func (t *testbed) nginxRequests(ctx context.Context) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	conn, body, err := t.localHost.get(ctx, t.local, "/status")
	if err != nil {
		return 0, fmt.Errorf("get nginx status: %w", err)
	}
	defer conn.Close()
	_, counters, _ := strings.Cut(body, "accepts handled requests")
	var accepts, handled, requests float64
	if _, err := fmt.Sscan(counters, &accepts, &handled, &requests); err != nil {
		return 0, fmt.Errorf("parse nginx status %q: %w", body, err)
	}
	t.statusRequests++
	return requests - t.statusRequests, nil
}

// get sends a GET request on a new connection. It returns the connection, still
// open, and the response body.
func (p netHost) get(ctx context.Context, address, path string) (_ *net.TCPConn, _ string, err error) {
	conn, err := p.dialContext(ctx, address)
	if err != nil {
		return nil, "", err
	}
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	defer func() {
		if stop() && err != nil {
			conn.Close()
		}
	}()
	if _, err := fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: bench\r\n\r\n", path); err != nil {
		return nil, "", err
	}
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		return nil, "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return nil, "", err
	}
	return conn, string(body), nil
}

// openConns opens n connections, parallel at a time, sends a request on each and
// counts the responses by origin. The caller must close the connections.
func (t *testbed) openConns(ctx context.Context, n, parallel int) ([]*net.TCPConn, measurement) {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	var (
		mu    sync.Mutex
		conns []*net.TCPConn
		wg    sync.WaitGroup
	)
	m := measurement{metricIntercepted: 0, metricFallback: 0, metricFailed: 0}
	slots := make(chan struct{}, parallel)
	start := time.Now()
	for range n {
		slots <- struct{}{}
		wg.Go(func() {
			conn, body, err := t.entryHost.get(ctx, t.entry, "/")
			<-slots
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				conns = append(conns, conn)
			}
			switch {
			case body == nginxAnswer:
				m[metricIntercepted]++
			case strings.HasPrefix(body, devenv.SampleAnswer):
				m[metricFallback]++
			default:
				m[metricFailed]++
				if m[metricFailed] == 1 {
					t.logf("%s: first failed connection: response %q, error %v", t.subject, body, cmp.Or(ctx.Err(), err))
				}
			}
		})
	}
	wg.Wait()
	m[metricDuration] = time.Since(start).Seconds()
	return conns, m
}

// openBurst opens n connections at once and holds them until all are answered.
func openBurst(n int) tunnelLoad {
	return func(ctx context.Context, t *testbed) (measurement, error) {
		conns, m := t.openConns(ctx, n, n)
		resetAll(conns)
		return m, retry.Sleep(ctx, settleTime)
	}
}

// holdIdle measures each role's growth per stream with n streams that are idle after
// one request.
func holdIdle(n int) tunnelLoad {
	return func(ctx context.Context, t *testbed) (measurement, error) {
		before, err := t.usage()
		if err != nil {
			return nil, err
		}
		conns, m := t.openConns(ctx, n, 32)
		defer resetAll(conns)
		if err := retry.Sleep(ctx, settleTime); err != nil {
			return nil, err
		}
		streams := m[metricIntercepted]
		if streams == 0 {
			return nil, fmt.Errorf("no connection reached the client: %s", m)
		}
		after, err := t.usage()
		if err != nil {
			return nil, err
		}
		m.addGrowth(before, after, streams)
		return m, nil
	}
}
