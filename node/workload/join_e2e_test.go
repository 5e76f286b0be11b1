//go:build e2e

package workload_test

import (
	"log/slog"
	"path/filepath"
	"testing"
	"time"

	"trivet/internal/sys/netns"
	"trivet/node/workload"
	"trivet/test/kit/netnstest"
)

func TestFileDetectsNamespaceChange(t *testing.T) {
	t.Parallel()
	netnstest.Require(t)
	before, after := netnstest.New(t), netnstest.New(t)
	path := filepath.Join(t.TempDir(), "w")
	writeFile(t, path, "workloads: [{namespace: shop, name: web, pods: [{name: web-0, ip: 10.0.0.1, netns: "+before.Path+", containers: [{name: app}]}]}]")
	f, err := workload.Open(path, "node-a", slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	startWatcher(t, f)
	set, changed := f.Get()
	old := set.Workloads[0].Pods[0]
	if old.Net.ID != before.NS.ID() {
		t.Errorf("the pod is in %v, want %v", old.Net.ID, before.NS.ID())
	}
	if err := netns.Unbind(before.Name); err != nil {
		t.Fatal(err)
	}
	if _, err := after.NS.Bind(before.Name); err != nil {
		t.Fatal(err)
	}
	select {
	case <-changed:
	case <-time.After(20 * time.Second):
		t.Fatal("network namespace change not detected")
	}
	set, _ = f.Get()
	now := set.Workloads[0].Pods[0]
	if now.Net.ID != after.NS.ID() || now.Equal(old) || now.UID != old.UID {
		t.Errorf("pod is %+v, was %+v", now, old)
	}
	// A stale Net must not open the new namespace.
	if ns, err := old.Net.Open(); err == nil {
		ns.Close()
		t.Error("Open() on the old pod succeeded, want error")
	}
}
