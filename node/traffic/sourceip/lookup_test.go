//go:build linux

package sourceip

import (
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"trivet/node/traffic/sockdiag"
)

func TestStalledKernelHoldsUpNoConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, unlock := newFinder(), make(chan struct{})
		var threads atomic.Int32
		lookup := func() (sockdiag.Socket, error) {
			threads.Add(1)
			<-unlock
			return sockdiag.Socket{Cgroup: 7}, nil
		}
		var dials sync.WaitGroup
		for range 10 * maxLookups {
			dials.Go(func() {
				if _, err := f.find(false, lookup); !errors.Is(err, errSlowLookup) {
					t.Errorf("find() = %v, want a timeout", err)
				}
			})
		}
		dials.Wait()
		start := time.Now() // on the bubble's clock
		_, _ = f.find(true, lookup)
		if waited := time.Since(start); waited > 0 || threads.Load() > maxLookups {
			t.Errorf("a later connection waited %s, and %d threads are blocked", waited, threads.Load())
		}
		close(unlock)
		synctest.Wait()
		if s, err := f.find(true, lookup); s.Cgroup != 7 {
			t.Errorf("after the stall, find() = %v, %v", s, err)
		}
	})
}
