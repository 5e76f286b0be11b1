//go:build linux

package rowapi

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// The bubble's clock advances only in sleeps, which stand for work.
func TestTenantGetsAShareOfACPU(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var shares cpuShares
		work := func(tenant string, blocks int) {
			m := shares.open(tenant)
			defer m.close()
			for range blocks {
				if err := m.start(t.Context()); err != nil {
					t.Error(err)
				}
				time.Sleep(100 * time.Millisecond)
				m.stop()
			}
		}
		began := time.Now()
		var wg sync.WaitGroup
		for range 8 {
			wg.Go(func() { work("greedy", 125) })
		}
		time.Sleep(time.Minute)
		work("modest", 10)
		if took := time.Since(began) - time.Minute; took != time.Second {
			t.Errorf("one second of another tenant's work took %s", took)
		}
		wg.Wait()
		if took, least := time.Since(began), cpuDivisor*(99*time.Second-cpuBurst); took < least {
			t.Errorf("100 s of work took %s, want at least %s", took, least)
		}
	})
}
