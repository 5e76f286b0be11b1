//go:build e2e

package monitoring

import (
	"os/exec"
	"testing"

	"trivet/test/kit/needs"
)

func TestPromtool(t *testing.T) {
	needs.Programs(t, "promtool")
	if out, err := exec.CommandContext(t.Context(), "promtool", "test", "rules", casesFile).CombinedOutput(); err != nil {
		t.Errorf("promtool: %v\n%s", err, out)
	}
}
