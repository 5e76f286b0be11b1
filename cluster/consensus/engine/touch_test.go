//go:build linux

package engine

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/replica"
	"trivet/internal/errs"
	peerv1 "trivet/proto/trivet/peer/v1"
	"trivet/test/kit/errtest"
)

// touchRecorder records batches as maps from session to activity time.
type touchRecorder struct {
	mu       sync.Mutex
	messages []map[string]int64
	when     []time.Time
}

func (c *touchRecorder) record(_ context.Context, ts []*peerv1.Touch) error {
	m := make(map[string]int64)
	for _, t := range ts {
		m[t.GetSessionId()] = t.GetLastActivity()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.messages = append(c.messages, m)
	c.when = append(c.when, time.Now())
	return nil
}

type fakeToucher struct {
	mu   sync.Mutex
	seen map[string]time.Time
	// gone is reported as unknown.
	gone string
}

func (c *fakeToucher) Touch(id string, at time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.seen[id] = at
	return id != c.gone
}

func TestTouchBatching(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		var got touchRecorder
		r.addPeer("b").touch = got.record
		r.setLeader("b")
		var wg sync.WaitGroup
		begin := time.Now()
		touch := func(session string, at int64) {
			wg.Go(func() {
				var activity time.Time
				if at != 0 {
					activity = time.Unix(0, at)
				}
				if err := r.Touch(t.Context(), session, activity); err != nil {
					t.Errorf("touch of %s: %v", session, err)
				}
			})
		}
		touch("a", 0)
		touch("b", 20)
		touch("b", 30)
		touch("b", 10)
		wg.Wait()
		if elapsed := time.Since(begin); elapsed != touchInterval {
			t.Errorf("answered after %s, want %s", elapsed, touchInterval)
		}
		// Later keepalives form a second batch.
		for i := range 100 {
			touch(fmt.Sprintf("s%d", i), 0)
		}
		wg.Wait()
		if n := len(got.messages); n != 2 {
			t.Fatalf("%d messages, want 2", n)
		}
		if d := cmp.Diff(map[string]int64{"a": 0, "b": 30}, got.messages[0]); d != "" {
			t.Errorf("first message (-want +got):\n%s", d)
		}
		if len(got.messages[1]) != 100 {
			t.Errorf("the second message has %d touches, want 100", len(got.messages[1]))
		}
		if gap := got.when[1].Sub(got.when[0]); gap < touchInterval {
			t.Errorf("messages are %s apart, want %s", gap, touchInterval)
		}
	})
}

func TestTouchesOfManySessionsAreSplit(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		var got touchRecorder
		r.addPeer("b").touch = got.record
		r.setLeader("b")
		var wg sync.WaitGroup
		for i := range touchBatch + 10 {
			wg.Go(func() {
				if err := r.Touch(t.Context(), fmt.Sprintf("s%d", i), time.Time{}); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		all := make(map[string]bool)
		for _, m := range got.messages {
			if len(m) > touchBatch {
				t.Errorf("a message has %d touches, the limit is %d", len(m), touchBatch)
			}
			for id := range m {
				all[id] = true
			}
		}
		if len(all) != touchBatch+10 {
			t.Errorf("%d sessions were touched, want %d", len(all), touchBatch+10)
		}
	})
}

// Early Telepresence versions shut down if a keepalive fails.
func TestTouchWaitsForLeader(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		var got touchRecorder
		r.addPeer("b").touch = got.record
		out := make(chan error, 1)
		go func() { out <- r.Touch(t.Context(), "a", time.Time{}) }()
		time.Sleep(time.Minute)
		select {
		case err := <-out:
			t.Fatalf("Touch returned without a leader: %v", err)
		default:
		}
		r.setLeader("b")
		if err := <-out; err != nil {
			t.Error(err)
		}
		if len(got.messages) != 1 {
			t.Errorf("%d messages, want 1", len(got.messages))
		}
	})
}

func TestTouchAbandonsHungLeader(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		var got touchRecorder
		r.addPeer("b").touch = func(ctx context.Context, _ []*peerv1.Touch) error { <-ctx.Done(); return ctx.Err() }
		r.addPeer("c").touch = got.record
		r.setLeader("b")
		out := make(chan error, 1)
		go func() { out <- r.Touch(t.Context(), "a", time.Time{}) }()
		time.Sleep(10 * time.Second)
		r.setLeader("c")
		elapsed := measure(func() {
			if err := <-out; err != nil {
				t.Error(err)
			}
		})
		if elapsed > retryInterval {
			t.Errorf("took %s after the election", elapsed)
		}
	})
}

func TestTouchOnTheLeaderWaitsForItsActors(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.setLeader("self")
		r.read = func(context.Context) (uint64, error) { return 1, nil }
		out := make(chan error, 1)
		go func() { out <- r.Touch(t.Context(), "a", time.Unix(0, 42)) }()
		time.Sleep(3 * time.Second)
		if _, err := r.TouchLocal(t.Context(), nil); errs.Reason(err) != "NOT_LEADER" {
			t.Errorf("another server's touches: %v, want NOT_LEADER", err)
		}
		c := &fakeToucher{seen: make(map[string]time.Time)}
		r.SetToucher(c)
		if err := <-out; err != nil {
			t.Error(err)
		}
		if _, err := r.TouchLocal(t.Context(), []*peerv1.Touch{{SessionId: "x", LastActivity: 7}, {SessionId: "y"}}); err != nil {
			t.Error(err)
		}
		want := map[string]time.Time{"a": time.Unix(0, 42), "x": time.Unix(0, 7), "y": {}}
		if d := cmp.Diff(want, c.seen); d != "" {
			t.Errorf("the actors got (-want +got):\n%s", d)
		}
		r.SetToucher(nil)
		if _, err := r.TouchLocal(t.Context(), nil); errs.Reason(err) != "NOT_LEADER" {
			t.Errorf("after it stopped leading: %v", err)
		}
	})
}

// A deposed leader would lose the keepalive.
func TestTouchOnDeposedLeader(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.setLeader("self")
		r.read = func(context.Context) (uint64, error) { return 0, replica.ErrNotLeader }
		c := &fakeToucher{seen: make(map[string]time.Time)}
		r.SetToucher(c)
		if _, err := r.TouchLocal(t.Context(), []*peerv1.Touch{{SessionId: "x"}}); errs.Reason(err) != "NOT_LEADER" {
			t.Errorf("another server's touch: %v, want NOT_LEADER", err)
		}
		var got touchRecorder
		r.addPeer("b").touch = got.record
		out := make(chan error, 1)
		go func() { out <- r.Touch(t.Context(), "a", time.Time{}) }()
		time.Sleep(time.Second)
		select {
		case err := <-out:
			t.Fatalf("Touch returned without a leader: %v", err)
		default:
		}
		r.setLeader("b")
		if err := <-out; err != nil {
			t.Error(err)
		}
		got.mu.Lock()
		defer got.mu.Unlock()
		if len(got.messages) != 1 {
			t.Errorf("the new leader got %v", got.messages)
		}
	})
}

// An unknown session does not fail the rest of its batch.
func TestTouchUnknownSession(t *testing.T) {
	both := func(t *testing.T, r *fixture) {
		t.Helper()
		gone, live := make(chan error, 1), make(chan error, 1)
		go func() { gone <- r.Touch(t.Context(), "gone", time.Time{}) }()
		go func() { live <- r.Touch(t.Context(), "there", time.Time{}) }()
		if err := <-gone; !errors.Is(err, ErrUnknownSession) {
			t.Errorf("Touch(departed) = %v, want ErrUnknownSession", err)
		}
		if err := <-live; err != nil {
			t.Errorf("Touch(live) = %v", err)
		}
	}
	t.Run("on the leader", func(t *testing.T) {
		withFixture(t, func(t *testing.T, r *fixture) {
			r.setLeader("self")
			r.read = func(context.Context) (uint64, error) { return 1, nil }
			r.SetToucher(&fakeToucher{seen: make(map[string]time.Time), gone: "gone"})
			both(t, r)
		})
	})
	t.Run("on another server", func(t *testing.T) {
		withFixture(t, func(t *testing.T, r *fixture) {
			p := r.addPeer("b")
			p.touch = func(context.Context, []*peerv1.Touch) error { return nil }
			p.unknown = []string{"gone", "never asked about"}
			r.setLeader("b")
			both(t, r)
		})
	})
}

func TestTouchEndsWithItsContextOnly(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		ctx, cancel := context.WithCancel(t.Context())
		out := make(chan error, 1)
		go func() { out <- r.Touch(ctx, "a", time.Time{}) }()
		synctest.Wait()
		cancel()
		if err := <-out; errs.Code(err) != codes.Canceled {
			t.Errorf("got %v, want Canceled", err)
		}
	})
}

func TestCloseReleasesTouches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &fixture{t: t, peers: make(map[string]*peer), advanced: make(chan struct{})}
		r.Engine = New(Config{Replica: (*fakeReplica)(r), Peers: (*fakePeers)(r)})
		out := make(chan error, 2)
		go func() { out <- r.Touch(t.Context(), "sent", time.Time{}) }()
		time.Sleep(time.Second) // the first batch is now in flight
		go func() { out <- r.Touch(t.Context(), "collected", time.Time{}) }()
		synctest.Wait()
		r.Close()
		for range 2 {
			if err := <-out; !errtest.Is(err, "UNAVAILABLE: shutting down") {
				t.Errorf("got %v (%s), want UNAVAILABLE: shutting down", err, errs.Reason(err))
			}
		}
		if err := r.Touch(t.Context(), "late", time.Time{}); !errtest.Is(err, "UNAVAILABLE: shutting down") {
			t.Errorf("after close: %v", err)
		}
	})
}
