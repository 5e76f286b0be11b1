package steal

import (
	"net/netip"
	"testing"
	"time"

	"trivet/internal/netns"
)

// failOpenDeadline is how soon after a crash or hang new connections must reach the
// application.
const failOpenDeadline = time.Second

func TestHeartbeatAgeControlsStealing(t *testing.T) {
	r := newBareFixture(t, Options{StaleAfter: time.Minute})
	r.backend = r.adopt(t)
	r.StartApp(t, "tcp", ":8080", "app")
	Serve(t, r.backend.Listener(), "steal")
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
	if n := Stat(t, r.backend, func(s Stats) uint64 { return s.Stale }); n < 5 {
		t.Errorf("%d stale, want 5", n)
	}
}

func TestStaleHeartbeatFailsOpen(t *testing.T) {
	r := newBareFixture(t, Options{})
	r.backend = r.adopt(t)
	r.StartApp(t, "tcp", ":8080", "app")
	r.arm(t, 8080)
	// Simulate a hang: one heartbeat and no Accept.
	if err := r.backend.Beat(); err != nil {
		t.Fatal(err)
	}
	r.ExpectAppSince(t, time.Now(), r.V4(8080))
	r.ExpectAppSince(t, time.Now().Add(-failOpenDeadline), r.V6(8080))
}

// ExpectAppSince dials dst until the application responds. It fails if a connection
// made more than a second after since does not reach it.
func (r *fixture) ExpectAppSince(t *testing.T, since time.Time, dst netip.AddrPort) {
	t.Helper()
	for {
		started := time.Now()
		got, err := r.tryResponder(t, dst)
		if got == "app" {
			return
		}
		if late := started.Sub(since); late > failOpenDeadline {
			t.Fatalf("dial %v at %v after the last heartbeat = %q, %v; want app", dst, late, got, err)
		}
	}
}

func (r *fixture) tryResponder(t *testing.T, dst netip.AddrPort) (string, error) {
	t.Helper()
	conn, err := netns.Dial(t.Context(), r.Downstream.NS, "tcp", dst.String(), nil)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	// Only a stolen connection that is never accepted takes this long.
	return TryReadName(conn, 100*time.Millisecond)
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
	if age, ok, err := b.Age(); !ok || err != nil || age < 0 || age > Timeout {
		t.Errorf("Age() after Write = %v, %v, %v; want a recent heartbeat", age, ok, err)
	}
}

func TestOneBeatServesAllAttachments(t *testing.T) {
	a := newBareFixture(t, Options{StaleAfter: time.Hour})
	b := newBareFixture(t, Options{StaleAfter: time.Hour})
	if err := b.att.Close(); err != nil {
		t.Fatal(err)
	}
	var err error
	if b.att, err = Attach(b.Pod.NS, a.beat, Options{StaleAfter: time.Hour}); err != nil {
		t.Fatal(err)
	}
	defer b.att.Close()
	for _, r := range []*fixture{a, b} {
		r.backend = r.adopt(t)
		r.arm(t, 8080)
		Serve(t, r.backend.Listener(), "steal")
	}
	if err := a.backend.Beat(); err != nil {
		t.Fatal(err)
	}
	if got := b.Responder(t, b.V4(8080)); got != "steal" {
		t.Errorf("unexpected responder %s", got)
	}
}
