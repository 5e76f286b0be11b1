//go:build linux

package forward

import (
	"testing"

	"trivet/node/traffic/steal"
)

func tcpPort(n uint16) Port { return Port{n, steal.TCP} }

func TestSetKeepsUnchangedRoutes(t *testing.T) {
	t.Parallel()
	r := newRoutes()
	if _, known, _ := r.Lookup(tcpPort(1)); known {
		t.Error("routes are known before the first Set")
	}
	a, b := Target{Intercept: "a"}, Target{Intercept: "b"}
	r.Set(map[Port]Target{tcpPort(1): a, tcpPort(2): b})
	one, known, changed := r.Lookup(tcpPort(1))
	two, _, _ := r.Lookup(tcpPort(2))
	if !known || one.Intercept != "a" || two.Intercept != "b" {
		t.Fatalf("Lookup() = %v and %v, known %v; want a, b, true", one, two, known)
	}
	r.Set(map[Port]Target{tcpPort(1): a, tcpPort(2): a})
	<-changed
	if again, _, _ := r.Lookup(tcpPort(1)); again != one || one.ctx.Err() != nil {
		t.Error("unchanged route was replaced")
	}
	if two.ctx.Err() == nil {
		t.Error("replaced route was not canceled")
	}
	r.Close()
	if to, known, _ := r.Lookup(tcpPort(1)); to != nil || !known || one.ctx.Err() == nil {
		t.Error("route survived Close")
	}
	r.Set(map[Port]Target{tcpPort(1): a})
	if to, _, _ := r.Lookup(tcpPort(1)); to != nil {
		t.Error("Set added a route after Close")
	}
}

func TestStreamsLastUntilEndIntercept(t *testing.T) {
	t.Parallel()
	r := newRoutes()
	r.Set(map[Port]Target{tcpPort(1): {Intercept: "a"}, tcpPort(2): {Intercept: "b"}})
	a, _, _ := r.Lookup(tcpPort(1))
	b, _, _ := r.Lookup(tcpPort(2))
	r.Set(map[Port]Target{tcpPort(2): b.Target})
	if a.interceptCtx.Err() != nil {
		t.Error("Set closed the streams of an intercept that has only lost its route")
	}
	r.EndIntercept("a")
	if a.interceptCtx.Err() == nil || b.interceptCtx.Err() != nil {
		t.Error("EndIntercept did not cancel exactly the named intercept")
	}
	r.EndIntercept("b")
	if to, _, _ := r.Lookup(tcpPort(2)); to != nil || r.hasIntercept("b") {
		t.Error("EndIntercept left a route")
	}
}
