//go:build linux

package agent

import (
	"context"
	"fmt"
	"log/slog"
	"runtime"
	"testing"

	"trivet/node/lease"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fakemanager"
)

// listTaps returns n active wiretaps that the manager knows to be in effect in testPod.
func listTaps(n int, change ...func(*nodev1.Intercept)) (list []*nodev1.Intercept) {
	for i := range n {
		in := fakemanager.NewIntercept("client-1", fmt.Sprintf("%04d", i), "echo", change...)
		in.State, in.Wiretap, in.Pods = active, true, map[string]nodev1.PodState{testPod().UID: intercepted}
		list = append(list, in)
	}
	return list
}

// It is not parallel, because it measures the process.
func TestInterceptsAreCheap(t *testing.T) {
	const n, maxBytes = 2000, 6 << 10
	r := newFixture(t, fixtureOptions{})
	r.awaitSession()
	r.stopSync()
	list := listTaps(n)
	measure := func(list []*nodev1.Intercept) (bytes int64, goroutines int) {
		r.agent.SetIntercepts(list)
		if err := r.agent.Flush(context.Background()); err != nil {
			t.Fatal(err)
		}
		runtime.GC()
		var stats runtime.MemStats
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc + stats.StackInuse), runtime.NumGoroutine()
	}
	bytes, goroutines := measure(list[:1])
	moreBytes, moreGoroutines := measure(list)
	t.Logf("an intercept takes %d bytes", (moreBytes-bytes)/n)
	if (moreBytes-bytes)/n > maxBytes || moreGoroutines-goroutines > n/10 {
		t.Errorf("%d intercepts added %d bytes and %d goroutines", n, moreBytes-bytes, moreGoroutines-goroutines)
	}
}

func TestInterceptWithoutLeaseIsRefused(t *testing.T) {
	t.Parallel()
	set := interceptSet{cfg: &Config{Pod: testPod(), Leases: lease.New(nil, slog.New(slog.DiscardHandler))}}
	set.update(listTaps(1, func(i *nodev1.Intercept) { i.Id = "\xff" })) // it cannot be sent to the manager
	if _, err := set.states[0].resolve(); err == nil || !set.lacksLease {
		t.Errorf("resolve() = %v, and another update is due: %t", err, set.lacksLease)
	}
}
