//go:build e2e

package sklookup

import (
	"net/netip"
	"testing"
	"time"

	"trivet/node/traffic/steal"
	"trivet/test/kit/stealtest"
)

func TestHeartbeatAgeControlsStealing(t *testing.T) {
	r := newBareFixture(t, steal.Options{StaleAfter: time.Minute})
	r.backend = r.adopt(t)
	r.StartApp(t, "tcp", ":8080", "app")
	stealtest.Serve(t, r.backend.Listener(), "steal")
	r.arm(t, 8080)
	if got := r.Responder(t, r.V4(8080)); got != "app" {
		t.Errorf("before first heartbeat: responder = %s, want app", got)
	}
	for _, tc := range []struct {
		age  time.Duration
		want string
	}{
		{0, "steal"},
		{30 * time.Second, "steal"},
		{61 * time.Second, "app"},
		{-30 * time.Second, "steal"}, // clock skew between CPUs
		{-2 * time.Minute, "app"},    // too far in the future
		{0, "steal"},
	} {
		now, err := monotonic()
		if err != nil {
			t.Fatal(err)
		}
		if tc.age > time.Duration(now) {
			t.Skipf("uptime is less than %v", tc.age)
		}
		if err := r.beat.put(uint64(int64(now) - int64(tc.age))); err != nil {
			t.Fatal(err)
		}
		for _, dst := range []netip.AddrPort{r.V4(8080), r.V6(8080)} {
			if got := r.Responder(t, dst); got != tc.want {
				t.Errorf("heartbeat age %v, %v: responder = %s, want %s", tc.age, dst, got, tc.want)
			}
		}
	}
	if n := stealtest.ReadStats(t, r.att).Stale; n < 5 {
		t.Errorf("%d stale, want 5", n)
	}
}

func TestStaleHeartbeatFailsOpen(t *testing.T) {
	r := newBareFixture(t, steal.Options{})
	r.backend = r.adopt(t)
	r.StartApp(t, "tcp", ":8080", "app")
	r.arm(t, 8080)
	// Simulate a hang: one heartbeat and no Accept.
	if err := r.beat.Write(); err != nil {
		t.Fatal(err)
	}
	r.ExpectAppSince(t, time.Now(), r.V4(8080))
	r.ExpectAppSince(t, time.Now().Add(-time.Second), r.V6(8080))
}

func TestBeatAge(t *testing.T) {
	requireSkLookup(t)
	b, err := NewBeat()
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	if age, ok, err := b.Age(); ok || err != nil {
		t.Errorf("Age() before Write = %v, %v, %v; want not ok", age, ok, err)
	}
	f, err := b.File()
	if err != nil {
		t.Fatal(err)
	}
	writer, err := AdoptBeat(f)
	if err != nil {
		t.Fatal(err)
	}
	defer writer.Close()
	if err := writer.Write(); err != nil {
		t.Fatal(err)
	}
	if age, ok, err := b.Age(); !ok || err != nil || age < 0 || age > stealtest.Timeout {
		t.Errorf("Age() after Write = %v, %v, %v; want a recent heartbeat", age, ok, err)
	}
}

func TestOneBeatServesAllAttachments(t *testing.T) {
	a := newBareFixture(t, steal.Options{StaleAfter: time.Hour})
	b := newBareFixture(t, steal.Options{StaleAfter: time.Hour})
	if err := b.att.Close(); err != nil {
		t.Fatal(err)
	}
	var err error
	b.att, err = Attach(b.Pod.NS, a.beat, steal.Options{StaleAfter: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	defer b.att.Close()
	for _, r := range []*fixture{a, b} {
		r.backend = r.adopt(t)
		r.arm(t, 8080)
		stealtest.Serve(t, r.backend.Listener(), "steal")
	}
	if err := a.beat.Write(); err != nil {
		t.Fatal(err)
	}
	if got := b.Responder(t, b.V4(8080)); got != "steal" {
		t.Errorf("unexpected responder %s", got)
	}
}
