//go:build linux

package engine

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/test/kit/errtest"
)

func fixedRevision(rev uint64) func(context.Context) (uint64, error) {
	return func(context.Context) (uint64, error) { return rev, nil }
}

func TestReadLevels(t *testing.T) {
	for name, c := range map[string]struct {
		level Level
		seen  uint64
		asks  int
	}{
		"stale":                         {Stale, 0, 0},
		"stale ignores seen":            {Stale, 1000, 0},
		"default with earlier revision": {Default, 9, 0},
		"default without revision":      {Default, 0, 1},
		"linearizable":                  {Linearizable, 0, 1},
		"linearizable ignores seen":     {Linearizable, 9, 1},
		"default with current revision": {Default, 10, 0},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, r *fixture) {
				r.setLeader("b")
				r.apply(10)
				r.addPeer("b").read = fixedRevision(10)
				root, err := r.Read(t.Context(), c.level, c.seen)
				if err != nil || root == nil {
					t.Fatalf("got %v, %v", root, err)
				}
				if n := len(r.queries()); n != c.asks {
					t.Errorf("the leader was asked %d times, want %d", n, c.asks)
				}
			})
		})
	}
}

func TestReadOnLeader(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.setLeader("self")
		r.apply(3)
		r.read = fixedRevision(3)
		if _, err := r.Read(t.Context(), Linearizable, 0); err != nil {
			t.Fatal(err)
		}
		if d := cmp.Diff([]string{"self"}, r.queries()); d != "" {
			t.Errorf("queries (-want +got):\n%s", d)
		}
		if rev, err := r.ReadRevisionLocal(t.Context()); rev != 3 || err != nil {
			t.Errorf("ReadRevisionLocal() = %d, %v; want 3, nil", rev, err)
		}
	})
}

func TestDefaultReadWaitsForSeenRevision(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.apply(3)
		out := make(chan error, 1)
		go func() {
			_, err := r.Read(t.Context(), Default, 5)
			out <- err
		}()
		time.Sleep(time.Second)
		r.apply(5)
		if err := <-out; err != nil {
			t.Error(err)
		}
		if n := len(r.queries()); n != 0 {
			t.Errorf("the leader was asked %d times", n)
		}
	})
}

func TestReadOnLaggingServer(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.setLeader("b")
		r.addPeer("b").read = fixedRevision(50)
		r.apply(3)
		var err error
		elapsed := measure(func() { _, err = r.Read(t.Context(), Default, 5) })
		if errs.Code(err) != codes.Unavailable || errs.Reason(err) != "BEHIND" {
			t.Errorf("got %v (%s), want BEHIND", err, errs.Reason(err))
		}
		if elapsed != seenRevisionTimeout+catchUpTimeout {
			t.Errorf("took %s, want %s", elapsed, seenRevisionTimeout+catchUpTimeout)
		}
	})
}

func TestRevisionFromAnotherHistoryIsRefused(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.setLeader("b")
		r.addPeer("b").read = fixedRevision(10)
		r.apply(10)
		_, err := r.Read(t.Context(), Default, 11)
		if errs.Code(err) != codes.FailedPrecondition || errs.Reason(err) != "REVISION_AHEAD" {
			t.Errorf("got %v (%s), want REVISION_AHEAD", err, errs.Reason(err))
		}
	})
}

func TestReadsShareLeaderQuery(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.setLeader("b")
		r.apply(100)
		var gates []chan struct{}
		r.addPeer("b").read = func(context.Context) (uint64, error) {
			r.mu.Lock()
			gate := make(chan struct{})
			gates = append(gates, gate)
			r.mu.Unlock()
			<-gate
			return 7, nil
		}
		read := func(ctx context.Context) <-chan error {
			out := make(chan error, 1)
			go func() {
				_, err := r.Read(ctx, Linearizable, 0)
				out <- err
			}()
			synctest.Wait()
			return out
		}
		first := read(t.Context())
		ctx, cancel := context.WithCancel(t.Context())
		canceled := read(ctx)
		var later []<-chan error
		for range 100 {
			later = append(later, read(t.Context()))
		}
		cancel()
		if err := <-canceled; errs.Code(err) != codes.Canceled {
			t.Errorf("a canceled reader gets %v", err)
		}
		if n := len(r.queries()); n != 1 {
			t.Fatalf("%d queries, want 1", n)
		}
		close(gates[0])
		if err := <-first; err != nil {
			t.Error(err)
		}
		synctest.Wait()
		if n := len(r.queries()); n != 2 {
			t.Fatalf("%d queries, want 2", n)
		}
		close(gates[1])
		for _, out := range later {
			if err := <-out; err != nil {
				t.Error(err)
			}
		}
	})
}

func TestReadWaitsForLeader(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		var err error
		elapsed := measure(func() { _, err = r.Read(t.Context(), Linearizable, 0) })
		if errs.Code(err) != codes.Unavailable || errs.Reason(err) != "NO_LEADER" {
			t.Errorf("got %v (%s), want NO_LEADER", err, errs.Reason(err))
		}
		if elapsed < leaderTimeout || elapsed > leaderTimeout+100*time.Millisecond {
			t.Errorf("gave up after %s", elapsed)
		}
	})
}

// One lost response must not block all reads on the server.
func TestReadRetriesHungLeader(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.setLeader("b")
		r.apply(100)
		n := 0
		r.addPeer("b").read = func(ctx context.Context) (uint64, error) {
			n++
			if n == 1 {
				<-ctx.Done()
				return 0, ctx.Err()
			}
			return 7, nil
		}
		elapsed := measure(func() {
			if _, err := r.Read(t.Context(), Linearizable, 0); err != nil {
				t.Error(err)
			}
		})
		if elapsed < readAttemptTimeout || elapsed > readAttemptTimeout+100*time.Millisecond {
			t.Errorf("took %s, want %s", elapsed, readAttemptTimeout)
		}
	})
}

func TestCloseEndsReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &fixture{t: t, peers: make(map[string]*peer), advanced: make(chan struct{})}
		r.Engine = New(Config{Replica: (*fakeReplica)(r), Peers: (*fakePeers)(r)})
		out := make(chan error, 1)
		go func() {
			_, err := r.Read(t.Context(), Linearizable, 0)
			out <- err
		}()
		synctest.Wait()
		r.Close()
		if err := <-out; !errtest.Is(err, "UNAVAILABLE: shutting down") {
			t.Errorf("got %v (%s), want UNAVAILABLE: shutting down", err, errs.Reason(err))
		}
		if _, err := r.Read(t.Context(), Linearizable, 0); !errtest.Is(err, "UNAVAILABLE: shutting down") {
			t.Errorf("after close: %v", err)
		}
	})
}
