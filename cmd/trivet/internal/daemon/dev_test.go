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

func TestDockerRefusesADatabaseOnTheLoopback(t *testing.T) {
	f := &clitest.Fixture{T: t, Commands: Commands()}
	t.Setenv("PATH", "") // keeps a cluster from starting
	dir := t.TempDir()
	for _, url := range []string{"postgres://localhost/db", "host=::1", "host=/run/postgresql"} {
		if err := os.WriteFile(dir+"/url", []byte(url), 0o600); err != nil {
			t.Fatal(err)
		}
		_, stderr, code := f.Run("dev", "--docker", "--dir", dir, "--postgres-url-file", dir+"/url")
		if code != render.ExitUsage || !strings.Contains(stderr, "host.docker.internal") {
			t.Errorf("%s: exit %d, %s; want the name of the laptop", url, code, stderr)
		}
	}
}
