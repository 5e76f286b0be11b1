//go:build linux

package workload_test

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"trivet/node/workload"
)

// startWatcher runs s until the test ends.
func startWatcher(t *testing.T, s workload.Watcher) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		s.Run(ctx)
	}()
	t.Cleanup(func() { cancel(); <-ended })
}

// awaitPods waits until s has exactly the named pods.
func awaitPods(t *testing.T, s workload.Watcher, want ...string) *workload.Set {
	t.Helper()
	limit := time.After(20 * time.Second)
	for {
		set, changed := s.Get()
		var got []string
		for _, w := range set.Workloads {
			for _, p := range w.Pods {
				got = append(got, w.Name+"/"+p.Name)
			}
		}
		if slices.Equal(got, want) {
			return set
		}
		select {
		case <-changed:
		case <-limit:
			t.Fatalf("pods are %q, want %q", got, want)
		}
	}
}

func TestJoin(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	open := func(name, doc string) workload.Watcher {
		writeFile(t, filepath.Join(dir, name), doc)
		f, err := workload.Open(filepath.Join(dir, name), "node-a", slog.New(slog.DiscardHandler))
		if err != nil {
			t.Fatal(err)
		}
		return f
	}
	pod := func(name, uid, ip string) string {
		return "{name: " + name + ", uid: " + uid + ", ip: " + ip + ", hostNetwork: true, containers: [{name: app}]}"
	}
	first := open("a", "workloads: [{namespace: shop, name: web, pods: ["+pod("web-1", "u1", "10.0.0.1")+"]}]")
	second := open("b", "workloads: [{namespace: shop, name: web, pods: ["+pod("web-0", "u0", "10.0.0.2")+", "+pod("web-2", "u1", "10.0.0.3")+"]}]")
	both := workload.Join(slog.New(slog.DiscardHandler), first, second)
	// The first source wins for the duplicate UID.
	awaitPods(t, both, "web/web-0", "web/web-1")
	startWatcher(t, both)
	writeFile(t, filepath.Join(dir, "b"), "workloads: [{namespace: shop, name: api, pods: ["+pod("api-0", "u5", "10.0.0.5")+"]}]")
	both.Reload()
	awaitPods(t, both, "api/api-0", "web/web-1")
	writeFile(t, filepath.Join(dir, "a"), "workloads: []")
	both.Reload()
	awaitPods(t, both, "api/api-0")
}

func writeFile(t *testing.T, path, text string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}
