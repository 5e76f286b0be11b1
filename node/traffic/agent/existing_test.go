package agent

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"trivet/internal/existing"
	"trivet/node/traffic/steal"
	"trivet/proto/telepresence/manager"
	"trivet/test/wait"
)

// TestExistingConnections: of visitors who are with the app when an intercept begins.
func TestExistingConnections(t *testing.T) {
	t.Parallel()
	for mode, told := range map[existing.Mode]string{
		existing.Keep:  "1 connection that is open already: left to the app",
		existing.Drain: "1 connection that is open already: ended once idle, or after 30s",
		existing.Kill:  "1 connection that is open already: ended",
	} {
		t.Run(string(mode), func(t *testing.T) {
			t.Parallel()
			r := newRig(t, rigOptions{})
			early := r.visit()
			greeted(t, early, "app")
			r.activate(func(i *manager.InterceptInfo) { i.Spec.Metadata = mode.Metadata() })
			message := r.manager.State().Intercepts["client-1:one"].GetMessage()
			if !strings.HasSuffix(message, told) {
				t.Errorf("the owner was told %q, want %q at its end", message, told)
			}
			if mode == existing.Keep {
				echoes(t, early, "still here")
				return
			}
			awaitReset(t, early)
			wait.Until(t, "a counted connection", func() bool {
				return value(t, r.metrics.existing.WithLabelValues(string(mode))) == 1
			})
		})
	}
}

// TestDueVisits: who is idle ends, everybody when it is late, and nobody who may have
// been stolen a moment ago.
func TestDueVisits(t *testing.T) {
	t.Parallel()
	visit := func(port uint16, idle time.Duration, queued bool) steal.Visit {
		return steal.Visit{From: netip.AddrPortFrom(netip.IPv6Loopback(), port), Idle: idle, Queued: queued}
	}
	visits := []steal.Visit{visit(1, 0, false), visit(2, drainIdle, false), visit(3, drainIdle, true), visit(4, 0, true)}
	ports := func(visits []steal.Visit) (out []uint16) {
		for _, v := range visits {
			out = append(out, v.From.Port())
		}
		return out
	}
	_, queued := dueVisits(visits, nil, false)
	for _, tc := range []struct {
		name   string
		queued map[netip.AddrPort]bool
		late   bool
		want   string
	}{
		{"first look", nil, false, "[2]"},
		{"first look, late", nil, true, "[1 2]"},
		{"second look", queued, false, "[2 3]"},
		{"second look, late", queued, true, "[1 2 3 4]"},
	} {
		due, _ := dueVisits(visits, tc.queued, tc.late)
		if got := fmt.Sprint(ports(due)); got != tc.want {
			t.Errorf("%s: %s are due, want %s", tc.name, got, tc.want)
		}
	}
}
