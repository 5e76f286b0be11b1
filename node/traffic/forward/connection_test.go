//go:build linux

package forward

import (
	"context"
	"errors"
	"io"
	"syscall"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/limit"
	_ "trivet/test/kit/strict"
	"trivet/tunnel"
	"trivet/tunnel/upstream"
)

// takePortUpstream gives podPort to an upstream client whose dials fail with err.
func takePortUpstream(p *Pod, err error) *Route {
	p.tunnels = func(upstream.StreamInfo) func(ctx, attempt context.Context) (*Tunnel, error) {
		return func(_, _ context.Context) (*Tunnel, error) { return nil, err }
	}
	target := targetOf("a")
	target.Transport = GRPCTunnel
	return takePort(p, target)
}

// serveOverdue serves a connection whose time to be held is over. It checks that the caller
// sees the outcome: all of the application's response, or a reset.
func serveOverdue(t *testing.T, p *Pod) (outcome, reason) {
	t.Helper()
	c, caller := connect(p)
	defer caller.Close()
	c.accepted = c.accepted.Add(-DefaultHoldTimeout)
	var response []byte
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		_, _ = io.WriteString(caller, "ping") // the read reports a reset
		_ = caller.CloseWrite()
		response, err = io.ReadAll(caller)
	}()
	out, cause := c.run(t.Context())
	<-done
	switch {
	case out == outcomeReset && !errors.Is(err, syscall.ECONNRESET):
		t.Errorf("caller read %q, %v; want a reset", response, err)
	case out == outcomeApp && (string(response) != "ping" || err != nil):
		t.Errorf("caller read %q, %v; want the application's response", response, err)
	}
	if p.refs != 1 {
		t.Errorf("pod has %d references, want only the agent's", p.refs)
	}
	return out, cause
}

func TestConnectionThatReachesNoClient(t *testing.T) {
	t.Parallel()
	replacing := targetOf("a")
	replacing.Replace = true
	for _, tt := range []struct {
		name    string
		prepare func(*Pod)
		out     outcome
		cause   reason
		missed  []string
	}{
		{"routes stay unknown", func(*Pod) {}, outcomeApp, reasonRoutesUnknown, nil},
		{
			"intercept of another port", func(p *Pod) { p.Routes.Set(map[Port]Target{tcpPort(81): targetOf("a")}) },
			outcomeApp, reasonNoIntercept, nil,
		},
		{
			"client does not connect in time", func(p *Pod) { takePort(p, targetOf("a")) },
			outcomeApp, reasonOwnerAway,
			[]string{"a owner_away 1"},
		},
		{
			"application is replaced", func(p *Pod) { takePort(p, replacing) },
			outcomeReset, reasonReplaced,
			[]string{"a owner_away 1 dropped"},
		},
		{
			"application is unreachable", func(p *Pod) { p.Backend = &faultyBackend{err: syscall.ECONNREFUSED}; p.Routes.Set(nil) },
			outcomeReset, reasonAppUnreachable, nil,
		},
		{
			"upstream client's own dial fails", func(p *Pod) { takePortUpstream(p, errs.New(codes.Unavailable, tunnel.ReasonRejected, "refused")) },
			outcomeReset, reasonRejected, nil,
		},
		{
			"servers refuse the tunnel", func(p *Pod) { takePortUpstream(p, errs.Errorf(codes.Unimplemented, "no tunnels")) },
			outcomeApp, reasonRefused, nil,
		},
		{
			"too many connections are held", func(p *Pod) { takePortUpstream(p, errStopped); p.held.Store(DefaultMaxHeld) },
			outcomeApp, reasonHeldLimit, nil,
		},
		{
			"held flows leave room for connections", func(p *Pod) { takePortUpstream(p, errStopped); p.heldFlows.Store(DefaultMaxHeld) },
			outcomeApp, reasonOwnerAway, nil,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			p := newPod(newForwarder(t, limit.Usage{}))
			tt.prepare(p)
			if out, cause := serveOverdue(t, p); out != tt.out || cause != tt.cause {
				t.Errorf("outcome is %s, %s; want %s, %s", out, cause, tt.out, tt.cause)
			}
			checkMissed(t, p, tt.missed...)
		})
	}
}

func TestSilentUpstreamClientIsMarkedAway(t *testing.T) {
	t.Parallel()
	p := newPod(newForwarder(t, limit.Usage{}))
	route := takePortUpstream(p, errStopped)
	serveOverdue(t, p)
	if !route.away.Load() {
		t.Error("later connections would wait for the client too")
	}
}

// checkHeld checks that wait blocks until release is called, without the help of a timeout.
// It must be called in a synctest bubble.
func checkHeld(t *testing.T, wait, release func()) {
	t.Helper()
	done := make(chan struct{}, 1)
	go func() {
		wait()
		done <- struct{}{}
	}()
	synctest.Wait()
	if len(done) > 0 {
		t.Fatal("connection was not held")
	}
	release()
	synctest.Wait()
	if len(done) == 0 {
		t.Error("connection is still held")
	}
	<-done
}

func TestConnectionWaitsForFirstRoutes(t *testing.T) {
	t.Parallel()
	f := newForwarder(t, limit.Usage{})
	synctest.Test(t, func(t *testing.T) {
		p := newPod(f)
		c, _ := connect(p)
		checkHeld(t, func() { c.awaitRoutes(t.Context()) }, func() { p.Routes.Set(nil) })
	})
}

func TestConnectionWaitsForClient(t *testing.T) {
	t.Parallel()
	f := newForwarder(t, limit.Usage{})
	for cause, release := range map[reason]func(*Routes, *Route){
		reasonOwnerAway:   func(r *Routes, to *Route) { r.SetAway(to, true) },
		reasonNoIntercept: func(r *Routes, to *Route) { r.EndIntercept(to.Intercept) },
	} {
		synctest.Test(t, func(t *testing.T) {
			p := newPod(f)
			route := takePort(p, targetOf("a"))
			c, _ := connect(p)
			var out outcome
			var got reason
			checkHeld(t, func() {
				for out == outcomeRetry {
					out, got = c.tryClient(t.Context())
				}
			}, func() { release(p.Routes, route) })
			if out != outcomeApp || got != cause {
				t.Errorf("outcome is %s, %s; want %s, %s", out, got, outcomeApp, cause)
			}
		})
	}
}

func TestCopyNeverReachesApplication(t *testing.T) {
	t.Parallel()
	p := newPod(newForwarder(t, limit.Usage{}))
	route := takePort(p, targetOf("a"))
	p.Routes.SetAway(route, true)
	p.Backend = &faultyBackend{err: syscall.ECONNREFUSED} // a dial would show in the outcome
	c, _ := connect(p)
	c.leg = &leg{route: route, isCopy: true}
	if out, cause := c.deliver(t.Context()); out != outcomeReset || cause != reasonCopyDropped || !c.leg.Stale() {
		t.Errorf("outcome is %s, %s, and stale is %v; want a dropped copy on a stale leg", out, cause, c.leg.Stale())
	}
}
