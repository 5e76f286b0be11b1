package client

import (
	"context"
	"testing"
	"time"

	"go.uber.org/goleak"

	"trivet/test/kit/fakemanager"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// testContext returns a client context for f.
func testContext(f *fakemanager.Manager) Context {
	return Context{Name: "test", Servers: f.Addresses(), Credentials: f.ClientDir, Namespace: "shop"}
}

// fastOptions returns options that detect a hung server quickly.
func fastOptions() Options {
	return Options{PingAfter: 50 * time.Millisecond, PingTimeout: time.Second, DialTimeout: 5 * time.Second}
}

func dialFake(t *testing.T, f *fakemanager.Manager, opts Options) *Pool {
	t.Helper()
	p, err := Dial(t.Context(), testContext(f), opts)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.Close)
	return p
}

func openSession(t *testing.T, p *Pool, change ...func(*SessionOptions)) *Session {
	t.Helper()
	opts := SessionOptions{Name: "alice@laptop", Version: "1.0.0", Namespace: "shop"}
	for _, c := range change {
		c(&opts)
	}
	s, err := OpenSession(t.Context(), p, opts)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		_ = s.Close(ctx) // the test may have killed the servers
	})
	return s
}

// awaitEvent discards events until it finds one of the given kind.
func awaitEvent(t *testing.T, s *Session, kind EventKind) Event {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	var seen []string
	for {
		e, err := s.Next(ctx)
		if err != nil {
			t.Fatalf("waiting for event %q: saw %q, then %v", kind, seen, err)
		}
		if e.Kind == kind {
			return e
		}
		seen = append(seen, string(e.Kind)+" "+e.Message)
	}
}

// receive returns the next value from c, or fails the test after a timeout.
func receive[T any](t *testing.T, desc string, c <-chan T) T {
	t.Helper()
	select {
	case v := <-c:
		return v
	case <-time.After(10 * time.Second):
		t.Fatalf("timed out waiting for %s", desc)
		panic("unreachable")
	}
}
