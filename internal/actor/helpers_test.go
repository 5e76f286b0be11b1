package actor

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"log/slog"
	"os"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"trivet/test/kit/strict"
)

func TestMain(m *testing.M) {
	// Many tests here block an actor to fill its mailbox.
	if os.Getenv(plantEnv) == "" {
		strict.AllowBlocking()
	}
	goleak.VerifyTestMain(m)
}

var errBoom = errors.New("planted")

// script implements Behavior with optional functions.
type script[M any] struct {
	start  func(*Ctx[M]) error
	handle func(*Ctx[M], M) error
	stop   func(*Ctx[M], Reason)
}

func (s script[M]) Start(c *Ctx[M]) error {
	if s.start == nil {
		return nil
	}
	return s.start(c)
}

func (s script[M]) Handle(c *Ctx[M], m M) error {
	if s.handle == nil {
		return nil
	}
	return s.handle(c, m)
}

func (s script[M]) Stop(c *Ctx[M], r Reason) {
	if s.stop != nil {
		s.stop(c, r)
	}
}

// spec returns a Spec that reuses s for every incarnation.
func (s script[M]) spec(name string) Spec[M] {
	return Spec[M]{Name: name, Kind: Kind(name), Restart: RestartPolicy{OnExceed: FailOwner}, New: func() Behavior[M] { return s }}
}

// journal is a list that is safe for concurrent use.
type journal[T any] struct {
	mu    sync.Mutex
	lines []T
}

func (j *journal[T]) add(v T) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.lines = append(j.lines, v)
}

func (j *journal[T]) all() []T {
	j.mu.Lock()
	defer j.mu.Unlock()
	return append([]T(nil), j.lines...)
}

// logBuffer is a buffer that is safe for concurrent use.
type logBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

func (b *logBuffer) logger(level slog.Level) *slog.Logger {
	return slog.New(slog.NewTextHandler(b, &slog.HandlerOptions{Level: level}))
}

// bubble runs f with a system in a synctest bubble and shuts the system down.
func bubble(t *testing.T, o Options, f func(t *testing.T, s *System)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		s := NewSystem(o)
		f(t, s)
		shutdown(t, s)
	})
}

func shutdown(t *testing.T, s *System) {
	t.Helper()
	if err := s.Shutdown(testContext(t)); err != nil {
		t.Errorf("shutdown: %v", err)
	}
}

// testContext returns a context whose deadline only a failing test reaches.
func testContext(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

func mustSpawn[M any](t *testing.T, p Parent, spec Spec[M]) Ref[M] {
	t.Helper()
	spec.Restart.OnExceed = cmp.Or(spec.Restart.OnExceed, FailOwner)
	ref, err := Spawn(p, spec)
	if err != nil {
		t.Fatalf("spawn %s: %v", spec.Name, err)
	}
	return ref
}

func mustGroup(t *testing.T, p Parent, name string) *Group {
	t.Helper()
	g, err := SpawnGroup(p, name)
	if err != nil {
		t.Fatalf("spawn group %s: %v", name, err)
	}
	return g
}

func mustOffer[M any](t *testing.T, r Ref[M], msgs ...M) {
	t.Helper()
	for _, m := range msgs {
		if err := r.Offer(m); err != nil {
			t.Fatalf("offer %v to %s: %v", m, r.Name(), err)
		}
	}
}

func wantErr(t *testing.T, desc string, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Errorf("%s: got error %v, want %v", desc, got, want)
	}
}

func wantEqual[T comparable](t *testing.T, desc string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s: got %v, want %v", desc, got, want)
	}
}
