//go:build linux

package engine

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
)

func TestCanceledWaiterReleasesSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWriter("w")
		for range window {
			if _, _, err := w.begin(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		type slot struct {
			number uint64
			err    error
		}
		wait := func(ctx context.Context) <-chan slot {
			got := make(chan slot, 1)
			go func() {
				n, _, err := w.begin(ctx)
				got <- slot{n, err}
			}()
			synctest.Wait()
			return got
		}
		canceled, cancel := context.WithCancel(t.Context())
		first, second, third := wait(canceled), wait(t.Context()), wait(t.Context())
		// The slot must not be lost, whichever event the first waiter observes.
		cancel()
		w.end(1)
		next := uint64(window) + 1
		got := <-first
		switch {
		case errors.Is(got.err, context.Canceled):
		case got.err == nil && got.number == next:
			next++
			w.end(2)
		default:
			t.Fatalf("the first got %+v", got)
		}
		if got := <-second; got.err != nil || got.number != next {
			t.Fatalf("the second got %+v, want number %d", got, next)
		}
		synctest.Wait()
		select {
		case got := <-third:
			t.Fatalf("the third got %+v while the window was full", got)
		default:
		}
		w.end(next - window + 1)
		if got := <-third; got.err != nil || got.number != next+1 {
			t.Fatalf("the third got %+v, want number %d", got, next+1)
		}
	})
}
