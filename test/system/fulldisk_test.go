//go:build e2e

package system

import (
	"os"
	"path/filepath"
	"testing"

	"trivet/test/kit/disktest"
	"trivet/test/kit/harness"
)

func TestNodeStartsOnFullDisk(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.StartServers(t)
	c.Debug, c.Modules, c.Rollouts = true, true, true
	state := disktest.Mount(t, 1<<20)
	disktest.Fill(t, state)
	requireNoError(t, os.Symlink(state, filepath.Join(c.Dir, harness.NodeName)))
	c.StartAppAndNode(t)
	c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port})
	requireNoError(t, harness.CheckBackend(harness.GetConcurrently(t.Context(), 1, c.V4), harness.Local))
	doctorFixture{c, c.Env(harness.OperatorContext)}.await(t, 1, formatFinding(harness.NodeName, "disk", "critical"))
}
