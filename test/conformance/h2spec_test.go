//go:build e2e

package conformance

import (
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"github.com/summerwind/h2spec/config"
	"github.com/summerwind/h2spec/generic"
	"github.com/summerwind/h2spec/hpack"
	"github.com/summerwind/h2spec/http2"
	"github.com/summerwind/h2spec/spec"
	"golang.org/x/sync/errgroup"

	"trivet/internal/sys/netns"
)

const (
	// h2specTimeout is h2spec's default wait for a frame. Most failures take that long.
	h2specTimeout = 2 * time.Second
	// h2specAttempts is how often a case must show a difference, because some cases
	// race with the server's response.
	h2specAttempts = 3
)

// checkH2Spec checks that the route passes every case that a bare Go server passes.
func (r route) checkH2Spec(t *testing.T) {
	var routedRequests, barePassed, routedPassed atomic.Int32
	bare, err := netns.Listen(t.Context(), r.DownstreamNS.NS, "tcp", "127.0.0.1:0")
	must(t, err)
	serveHTTP(t, bare, greet)
	serveHTTP(t, r.listen(t), func(w http.ResponseWriter, req *http.Request) {
		routedRequests.Add(1)
		greet(w, req)
	})

	cases := map[string]*spec.TestCase{}
	collectCases(cases, generic.Spec(), http2.Spec(), hpack.Spec())
	var g errgroup.Group
	g.SetLimit(8)
	for id, c := range cases {
		g.Go(func() error {
			bareErr, routedErr := r.compareCase(t, c, netip.MustParseAddrPort(bare.Addr().String()))
			if bareErr == nil {
				barePassed.Add(1)
			}
			if routedErr == nil {
				routedPassed.Add(1)
			} else if bareErr == nil {
				t.Errorf("%s: %s: %v", id, c.Desc, routedErr)
			}
			return nil
		})
	}
	must(t, g.Wait())
	t.Logf("%d of %d cases passed; %d with a bare server", routedPassed.Load(), len(cases), barePassed.Load())
	// h2spec accepts any status, including the node's own 502.
	if routedRequests.Load() == 0 || int(barePassed.Load()) < len(cases)*9/10 {
		t.Errorf("comparison is meaningless: %d requests reached the server", routedRequests.Load())
	}
}

func greet(w http.ResponseWriter, r *http.Request) {
	_, _ = io.Copy(io.Discard, r.Body)
	_, _ = io.WriteString(w, "hello, world")
}

// collectCases adds the cases that h2spec runs by default, by ID.
func collectCases(cases map[string]*spec.TestCase, groups ...*spec.TestGroup) {
	for _, g := range groups {
		for i, c := range g.Tests {
			if !c.Strict {
				cases[fmt.Sprintf("%s/%d", g.ID(), i+1)] = c
			}
		}
		collectCases(cases, g.Groups...)
	}
}

func (r route) compareCase(t *testing.T, c *spec.TestCase, bare netip.AddrPort) (bareErr, routedErr error) {
	for attempt := range h2specAttempts {
		wait := h2specTimeout << attempt
		if bareErr, routedErr = r.runCase(c, bare, wait), r.runCase(c, r.V4.Addr(), wait); bareErr != nil || routedErr == nil {
			break
		}
		t.Logf("attempt %d: %s: %v", attempt+1, c.Desc, routedErr)
	}
	return bareErr, routedErr
}

func (r route) runCase(c *spec.TestCase, to netip.AddrPort, wait time.Duration) error {
	cfg := &config.Config{Host: to.Addr().String(), Port: int(to.Port()), Path: r.path, Timeout: wait, MaxHeaderLen: 4000}
	var conn *spec.Conn
	err := r.DownstreamNS.NS.Do(func() (err error) {
		conn, err = spec.Dial(cfg)
		return err
	})
	if err != nil {
		return err
	}
	defer conn.Close()
	return c.Run(cfg, conn)
}
