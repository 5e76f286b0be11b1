//go:build linux

package supervisor

import (
	"strings"
	"testing"
	"time"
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
		{name: "blocked for good", checks: strings.Repeat("D", 600), wantHung: true},
		{name: "blocked, then stopped", checks: strings.Repeat("D", 100) + strings.Repeat("S", 10), wantHung: true},
		{name: "seen too rarely to tell", checks: "SS"},
	} {
		var s silence
		for i, state := range tt.checks {
			s.observe(runState(state), time.Hour+time.Duration(i)*tt.cpu)
		}
		if got := s.isHung(time.Second); got != tt.wantHung {
			t.Errorf("%s: isHung() = %v, want %v", tt.name, got, tt.wantHung)
		}
	}
}
