//go:build e2e

package kubernetes

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// loseVolumes deletes the claims and pods of the servers with the given ordinals.
func loseVolumes(t *testing.T, ordinals ...int) {
	t.Helper()
	var claims, pods []string
	for _, n := range ordinals {
		claims = append(claims, fmt.Sprint("pvc/data-traffic-manager-", n))
		pods = append(pods, fmt.Sprint("pod/traffic-manager-", n))
	}
	installation.kubectl(t, append(append([]string{"delete"}, claims...), pods...)...)
}

// awaitHealthy waits until doctor passes and returns the restore epoch, which differs
// between clusters.
func awaitHealthy(t *testing.T, admin *user) uint64 {
	t.Helper()
	awaitTrivet(t)
	wait.For(t, timeout, "doctor passes", func() error {
		if r := admin.trivet(t, "doctor"); r.Code != 0 {
			return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
	file := filepath.Join(admin.home, "state.snap")
	admin.mustTrivet(t, "admin", "snapshot", "save", file)
	defer os.Remove(file)
	return harness.JSON[struct{ RestoreEpoch uint64 }](t, admin.trivet(t, "admin", "snapshot", "inspect", file, "-o", "json")).RestoreEpoch
}

// testReplacement loses the volumes of the given servers in turn.
func testReplacement(t *testing.T, ordinals ...int) {
	setup(t)
	admin := newAdmin(t)
	epoch := awaitHealthy(t, admin)
	admin.mustTrivet(t, "module", "push", "exec-snoop")
	for _, n := range ordinals {
		loseVolumes(t, n)
		if got := awaitHealthy(t, admin); got != epoch {
			t.Fatalf("epoch = %d, want %d", got, epoch)
		}
	}
	type finding struct{ Check, Level string }
	wait.For(t, timeout, "the bundles are replicated", func() error {
		complete := 0
		for _, f := range harness.JSON[struct{ Items []finding }](t, admin.trivet(t, "doctor", "-o", "json")).Items {
			if f == (finding{"bundles", "ok"}) {
				complete++
			}
		}
		if complete != 3 {
			return fmt.Errorf("%d servers have all bundles, want 3", complete)
		}
		return nil
	})
}

func TestLostVolumeIsReplaced(t *testing.T) {
	testReplacement(t, 0)
}
