//go:build e2e

package podnet

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/test/kit/needs"
)

// mountHung returns a FUSE mount whose daemon answers nothing until the test ends.
func mountHung(t *testing.T) string {
	needs.Root(t)
	dir := t.TempDir()
	daemon, err := unix.Open("/dev/fuse", unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		t.Skip("FUSE not available: ", err)
	}
	t.Cleanup(func() {
		unix.Close(daemon)
		_ = unix.Unmount(dir, unix.MNT_DETACH)
	})
	if err := unix.Mount("hung", dir, "fuse", 0, fmt.Sprintf("fd=%d,rootmode=40000,user_id=0,group_id=0", daemon)); err != nil {
		t.Skip("FUSE not available: ", err)
	}
	return dir
}

func TestHungFileSystemFailsOnlyItsLookups(t *testing.T) {
	const lookups = 500
	good := writeFile(t, t.TempDir(), "hosts", "10.0.0.1 a\n")
	hung := Network{hosts: []location{{root: mountHung(t), path: "hosts"}, good}}
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	var wg sync.WaitGroup
	for range lookups {
		wg.Go(func() {
			if ips, err := hung.LookupHosts(ctx, "a"); !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("LookupHosts() = %v, %v; want a timeout", ips, err)
			}
		})
	}
	wg.Wait()
	if n := runtime.NumGoroutine(); n > lookups/2 {
		t.Errorf("%d goroutines remain after %d lookups gave up", n, lookups)
	}
	if ips, err := (Network{hosts: []location{good}}).LookupHosts(t.Context(), "a"); len(ips) != 1 {
		t.Errorf("another pod: LookupHosts() = %v, %v", ips, err)
	}
}
