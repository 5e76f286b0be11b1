//go:build linux

package fairshare

import (
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// The clock in these tests is the bubble's, while CPU time is real.

func TestWorkTakesTurnsUnlessBlocked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pool, release := NewPool(Cost{}, 1), make(chan struct{})
		var started atomic.Int32
		var wg sync.WaitGroup
		for _, tenant := range []string{"a", "a", "a", "a", "b"} {
			wg.Go(func() {
				done, _ := pool.Open(tenant).StartWork(t.Context())
				defer done()
				started.Add(1)
				<-release
			})
		}
		synctest.Wait()
		if n := started.Load(); n != maxWorkers+1 {
			t.Errorf("%d computations run at once, want %d of one tenant and the other's", n, maxWorkers)
		}
		time.Sleep(time.Minute)
		if n := started.Load(); n != 5 {
			t.Errorf("%d computations have started, and the others wait for blocked ones", n)
		}
		close(release)
		wg.Wait()
	})
}

func TestDebtOutlivesAccounts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pool := NewPool(Cost{}, 1)
		want := pool.Open("a").Charge(time.Minute)
		runtime.GC()
		pool.Open("b")
		if debt := pool.Open("a").Charge(0); debt != want {
			t.Errorf("the tenant owes %s after it reconnects, want %s", debt, want)
		}
		time.Sleep(time.Minute)
		runtime.GC()
		pool.Open("c")
		if n := len(pool.tenants); n != 1 {
			t.Errorf("the pool remembers %d tenants after the debt is paid, want 1", n)
		}
	})
}

func TestWorkIsPaidForWithoutRivals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pool := NewPool(Cost{}, 1e-4)
		a, b := pool.Open("a"), pool.Open("b")
		done, _ := a.Scope().StartWork(t.Context())
		clock := threadClock()
		for end := clock() + time.Millisecond; clock() < end; {
			continue
		}
		done()
		if debt, want := a.Charge(0), 10*time.Second-burst; debt < want {
			t.Errorf("the tenant owes %s, want at least %s", debt, want)
		}
		if debt := b.Charge(0); debt > 0 {
			t.Errorf("another tenant owes %s", debt)
		}
	})
}

func TestTryChargeAddsNothingToALargeDebt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, accepted := NewPool(Cost{}, 1).Open("a"), 0
		for range 100 {
			if a.TryCharge(time.Second) {
				accepted++
			}
		}
		if debt := a.Charge(0); accepted != 3 || debt != 2*time.Second {
			t.Errorf("%d seconds were accepted and left a debt of %v, want 3 and 2s", accepted, debt)
		}
	})
}
