//go:build linux

package replica

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
)

// scriptedRounds completes rounds on demand.
type scriptedRounds struct {
	mu     sync.Mutex
	rounds []chan error
}

func (v *scriptedRounds) query(context.Context) (int, error) {
	ch := make(chan error)
	v.mu.Lock()
	v.rounds = append(v.rounds, ch)
	v.mu.Unlock()
	return 0, <-ch
}

func (v *scriptedRounds) complete(i int, err error) { v.rounds[i] <- err }

func TestCallersShareRounds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := new(scriptedRounds)
		v := NewRounds(s.query)
		defer v.Close()
		query := func() <-chan error {
			out := make(chan error, 1)
			go func() { _, err := v.Do(t.Context()); out <- err }()
			synctest.Wait()
			return out
		}
		first := query()
		var later []<-chan error
		for range 50 {
			later = append(later, query())
		}
		if len(s.rounds) != 1 {
			t.Fatalf("%d rounds in progress, want 1", len(s.rounds))
		}
		s.complete(0, nil)
		synctest.Wait()
		if err := <-first; err != nil {
			t.Error(err)
		}
		select {
		case err := <-later[0]:
			t.Fatalf("a reader was answered by a round that began before it: %v", err)
		default:
		}
		if len(s.rounds) != 2 {
			t.Fatalf("%d rounds, want 2", len(s.rounds))
		}
		s.complete(1, ErrNotLeader)
		for _, out := range later {
			if err := <-out; !errors.Is(err, ErrNotLeader) {
				t.Errorf("got %v, want ErrNotLeader", err)
			}
		}
		if len(s.rounds) != 2 {
			t.Errorf("%d rounds, want 2", len(s.rounds))
		}
	})
}

func TestRoundsCancelAndClose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := new(scriptedRounds)
		v := NewRounds(s.query)
		ctx, cancel := context.WithCancel(t.Context())
		out := make(chan error, 1)
		go func() { _, err := v.Do(ctx); out <- err }()
		synctest.Wait()
		cancel()
		if err := <-out; !errors.Is(err, context.Canceled) {
			t.Errorf("got %v, want context.Canceled", err)
		}
		closed := make(chan struct{})
		go func() { v.Close(); close(closed) }()
		synctest.Wait()
		select {
		case <-closed:
			t.Error("close did not wait for the round")
		default:
		}
		if _, err := v.Do(t.Context()); !errors.Is(err, ErrClosed) {
			t.Errorf("after close: %v, want ErrClosed", err)
		}
		s.complete(0, nil)
		<-closed
	})
}
