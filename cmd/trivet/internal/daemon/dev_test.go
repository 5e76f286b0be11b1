//go:build linux

package daemon

import (
	"os"
	"strings"
	"testing"

	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/render"
)

func TestDevRefusesUnsupportedSizes(t *testing.T) {
	f := &clitest.Fixture{T: t, Commands: Commands()}
	for _, flag := range []string{"--servers=0", "--servers=2", "--nodes=-1", "--nodes=2"} {
		// The directory keeps a cluster from starting if the flag is accepted.
		if _, stderr, code := f.Run("dev", "--dir", os.DevNull, flag); code != render.ExitUsage || !strings.Contains(stderr, "must be") {
			t.Errorf("dev %s: exit %d, %s; want a usage error", flag, code, stderr)
		}
	}
}
