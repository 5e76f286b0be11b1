//go:build linux

package podstream

import (
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/auth/pki"
)

func TestUnreadEnvironmentsAreLimited(t *testing.T) {
	s := New(Config{Registry: prometheus.NewRegistry()})
	// hold keeps replies open until one is refused, and then continues as the next user.
	var hold func(users string) int
	hold = func(users string) (held int) {
		if users != "" && s.limitReplies(pki.ID{Name: users[:1]}, func() error { held = 1 + hold(users); return nil }) != nil {
			return hold(users[1:])
		}
		return held
	}
	for users, want := range map[string]int{"a": maxUserReplies, "ab": 2 * maxUserReplies, "abcdefgh": maxReplies} {
		if got := hold(users); got != want {
			t.Errorf("users %q hold %d replies, want %d", users, got, want)
		}
	}
}
