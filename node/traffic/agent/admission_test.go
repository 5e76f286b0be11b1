//go:build linux

package agent

import (
	"context"
	"fmt"
	"log/slog"
	"runtime"
	"slices"
	"strings"
	"testing"

	"trivet/internal/fairshare"
	"trivet/node/lease"
	"trivet/node/traffic/forward"
	"trivet/node/workload"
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

func TestInterceptsBeyondTheShareAreRefused(t *testing.T) {
	t.Parallel()
	shared := forward.Config{Resources: fairshare.NewPool(fairshare.Cost{Bytes: 8 << 20, Files: 1000}, 1)}
	hostile := newFixture(t, fixtureOptions{forwarder: shared, app: startNamedServer(t, "app"), intercepts: listTaps(400), pod: func(pod *workload.Pod) {
		pod.Namespace = "shop"
	}})
	hostile.manager.Await("the refusal of the last wiretap", func(s fakemanager.State) bool {
		return slices.ContainsFunc(s.Reviews, func(r *nodev1.ReviewInterceptRequest) bool {
			return r.GetIntercept() == "client-1:0399" && r.GetState() == failed && strings.Contains(r.GetMessage(), "share of the node's memory")
		})
	})
	if used, total := shared.Resources.Usage(); used.Bytes > total.Bytes/5 {
		t.Errorf("the intercepts hold %d of %d bytes", used.Bytes, total.Bytes)
	}
	other := newFilteredPod(t, "bank", shared)
	if got, want := [...]string{hostile.get("A: b"), other.get("X-Dev: me")}, [...]string{"app", "laptop"}; got != want {
		t.Errorf("requests reached %q, want %q", got, want)
	}
}

// It is not parallel, because it measures the process.
func TestInterceptsCostWhatTheyAreCharged(t *testing.T) {
	// leaseMemory is for the lease, which all pods share, here and in the fake manager.
	const n, leaseMemory = 2000, 1 << 10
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
	if (moreBytes-bytes)/n > interceptMemory+leaseMemory || moreGoroutines-goroutines > n/10 {
		t.Errorf("%d intercepts added %d bytes and %d goroutines", n, moreBytes-bytes, moreGoroutines-goroutines)
	}
}

func TestOrdinaryUseIsAdmitted(t *testing.T) {
	t.Parallel()
	// A hundred developers have a filter each, and another has all 30 ports, in 110 pods under the chart's limit.
	list := listTaps(130)
	for i, in := range list {
		in.HeaderFilters = map[string]string{"x-dev": fmt.Sprint("^dev-", min(i, 100), "(-.*)?$")}
		in.Port += int32(max(i-100, 0))
	}
	r := newFixture(t, fixtureOptions{forwarder: forward.Config{Resources: fairshare.NewPool(fairshare.Bytes(640<<20), 1)}})
	cfg := &Config{Pod: r.pod, Forwarder: r.agent.cfg.Forwarder, Leases: lease.New(nil, slog.New(slog.DiscardHandler))}
	for pod := range 110 {
		a := newAdmissions(cfg, func() {})
		for !a.update(list) {
		}
		if len(a.states) != len(list) {
			t.Fatalf("pod %d has %d of %d intercepts: %v", pod, len(a.states), len(list), a.shortage)
		}
	}
}
