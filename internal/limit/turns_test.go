package limit

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
)

func TestTurnsServeOwnersInTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		turns, served := NewTurns[string](0), make(chan string, 10)
		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		if turns.Acquire(canceled, "gone") == nil {
			t.Fatal("acquired a slot that does not exist")
		}
		for owner := range strings.SplitSeq("aaabbc", "") {
			go func() {
				if turns.Acquire(t.Context(), owner) == nil {
					served <- owner
					turns.Release()
				}
			}()
			synctest.Wait()
		}
		turns.Release()
		if got := <-served + <-served + <-served + <-served + <-served + <-served; got != "abcaba" {
			t.Errorf("order = %s, want abcaba", got)
		}
	})
}

func TestCanceledWaitersLeaveNothing(t *testing.T) {
	turns := NewTurns[int](0)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for owner := range 100 {
		if turns.Acquire(ctx, owner%10) == nil {
			t.Fatal("Acquire succeeded without a slot")
		}
	}
	if w := turns.waiting; w.Len()+len(w.order)+len(w.queues) > 0 {
		t.Errorf("the queue still holds %+v", w)
	}
}

func TestNewcomerPassesABacklog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		turns, served := NewTurns[string](0), make(chan string, 10)
		for _, waiter := range []string{"a1", "a2", "b1", "a3"} {
			go func() {
				if turns.AcquireFirst(t.Context(), waiter[:1]) == nil {
					served <- waiter
					turns.Release()
				}
			}()
			synctest.Wait()
		}
		turns.Release()
		if got := <-served + <-served + <-served + <-served; got != "a3b1a2a1" {
			t.Errorf("order = %s, want a3b1a2a1", got)
		}
	})
}
