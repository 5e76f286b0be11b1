//go:build linux

package agent

import (
	"net/netip"
	"strings"
	"testing"

	"trivet/node/traffic/steal"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/wait"
)

func TestExistingConnections(t *testing.T) {
	t.Parallel()
	for replace, want := range map[bool]string{
		false: "1 existing connection: taken over when needed, if HTTP/1",
		true:  "1 existing connection: closed",
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			r := newFixture(t, fixtureOptions{})
			early := r.dial()
			expectGreeting(t, early, "app")
			r.activate(func(i *nodev1.Intercept) { i.Replace = replace })
			message := r.manager.State().Verdicts["client-1:one"].GetMessage()
			if !strings.Contains(message, want) {
				t.Errorf("review message = %q, want %q", message, want)
			}
			if !replace {
				expectEcho(t, early, "still here")
				return
			}
			awaitReset(t, early)
			wait.Until(t, "a counted connection", func() bool {
				return metricValue(t, r.metrics.existing.WithLabelValues(endedByReset)) == 1
			})
		})
	}
}

func TestConnsToReset(t *testing.T) {
	t.Parallel()
	conns := []steal.ExistingConn{{From: netip.MustParseAddrPort("[::1]:1")}, {From: netip.MustParseAddrPort("[::1]:2"), Queued: true}}
	first, queued := connsToReset(conns, nil)
	if len(first) != 1 || first[0].Queued {
		t.Errorf("first check = %v, want only the accepted connection", first)
	}
	if second, _ := connsToReset(conns, queued); len(second) != 2 {
		t.Errorf("second check = %v, want both connections", second)
	}
}
