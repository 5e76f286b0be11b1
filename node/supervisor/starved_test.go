//go:build linux

package supervisor

import (
	"strings"
	"testing"
	"time"

	"trivet/internal/health"
)

func TestSilence(t *testing.T) {
	for _, tt := range []struct {
		name     string
		checks   string // one runState for each
		cpu      time.Duration
		wantHung bool
	}{
		{name: "stopped", checks: strings.Repeat("S", 10), wantHung: true},
		{name: "deadlocked, with running timers", checks: strings.Repeat("SSSR", 5) + "SS", wantHung: true},
		{name: "spinning", checks: strings.Repeat("R", 600), cpu: 50 * time.Millisecond, wantHung: true},
		{name: "busy on eight CPUs for five seconds", checks: strings.Repeat("R", 100), cpu: 400 * time.Millisecond},
		{name: "starved for minutes", checks: strings.Repeat("RRRRRRRSSS", 400), cpu: time.Millisecond},
		{name: "starved, then stopped", checks: strings.Repeat("R", 1000) + strings.Repeat("S", 10), wantHung: true},
		{name: "in a page fault for a second", checks: strings.Repeat("D", 20)},
		{name: "paging for twenty seconds", checks: strings.Repeat("DDDSDDDR", 50)},
		{name: "in the kernel for good", checks: strings.Repeat("D", 600), wantHung: true},
		{name: "in the kernel, then stopped", checks: strings.Repeat("D", 100) + strings.Repeat("S", 10), wantHung: true},
		{name: "seen too rarely to tell", checks: "SS"},
	} {
		var s silence
		for i, state := range tt.checks {
			s.observe(runState(state), time.Hour+time.Duration(i)*tt.cpu, time.Second/checksPerTimeout, time.Second)
		}
		want := health.Stalled
		if tt.wantHung {
			want = health.Hung
		}
		if got, beating := s.decide(true, time.Second), s.decide(false, time.Second); got != want || beating != health.Healthy {
			t.Errorf("%s: decide() = %s, and %s with a heartbeat; want %s and healthy", tt.name, got, beating, want)
		}
	}
}

func TestPauseOfNodeIsNoSilence(t *testing.T) {
	var s silence
	s.observe(asleep, 0, health.Discount(time.Second/checksPerTimeout, 40*time.Second), time.Second)
	if got := s.decide(true, time.Second); got != health.Healthy {
		t.Errorf("decide() after a pause = %s, want healthy", got)
	}
}
