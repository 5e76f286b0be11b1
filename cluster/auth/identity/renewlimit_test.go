//go:build linux

package identity

import (
	"testing"
	"time"

	"trivet/internal/auth/pki"
	"trivet/test/kit/errtest"
)

func TestRenewalsAreLimitedPerIdentity(t *testing.T) {
	var l renewLimiter
	start := time.Now()
	flood := func(name string, after time.Duration, want int) {
		t.Helper()
		got := 0
		for range 1000 {
			if err := l.admit(pki.ID{Role: pki.RoleClient, Name: name}, time.Hour, start.Add(after)); err == nil {
				got++
			} else if !errtest.Is(err, "RESOURCE_EXHAUSTED: renewals per") {
				t.Fatal(err)
			}
		}
		if got != want {
			t.Errorf("%s renewed %d times after %s, want %d", name, got, after, want)
		}
	}
	flood("mallory", 0, 30)
	flood("alice", 0, 30)
	flood("mallory", 3*time.Minute, 1)
	flood("bob", 2*time.Hour, 30)
	if len(l.buckets) != 1 {
		t.Errorf("limiter holds %d identities, want 1", len(l.buckets))
	}
}
