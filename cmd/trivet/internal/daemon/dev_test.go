//go:build linux

package daemon

import (
	"os"
	"strings"
	"testing"
	"testing/fstest"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/cmd/trivet/internal/cli/status"
	"trivet/internal/output/render"
)

func TestDevRefusesUnsupportedSizes(t *testing.T) {
	f := &clitest.Fixture{T: t, Commands: Commands()}
	for _, flag := range []string{"--servers=0", "--servers=2"} {
		// The directory keeps a cluster from starting if the flag is accepted.
		if _, stderr, code := f.Run("dev", "--dir", os.DevNull, flag); code != render.ExitUsage || !strings.Contains(stderr, "must be") {
			t.Errorf("dev %s: exit %d, %s; want a usage error", flag, code, stderr)
		}
	}
}

func TestDevRefusesUnsuitableDirectories(t *testing.T) {
	f := &clitest.Fixture{T: t, Commands: Commands()}
	for want, files := range map[string]fstest.MapFS{
		"has files of its own":         {"env": {}},
		"was created with --servers 1": {lockFile: {}, "server-1.yaml": {}},
	} {
		dir := t.TempDir()
		if err := os.CopyFS(dir, files); err != nil {
			t.Fatal(err)
		}
		if _, stderr, code := f.Run("dev", "--dir", dir); code == 0 || !strings.Contains(stderr, want) {
			t.Errorf("exit %d, %s; want an error with %q", code, stderr, want)
		}
	}
}

func TestCommandNextToDevSuggestsItsScript(t *testing.T) {
	t.Chdir(t.TempDir())
	f := &clitest.Fixture{T: t, Commands: []cli.Factory{status.NewCommand}, Env: map[string]string{"HOME": t.TempDir()}}
	lock, err := claimDir(cli.DevDir)
	if err != nil {
		t.Fatal(err)
	}
	for _, running := range []bool{true, false} {
		if _, stderr, _ := f.Run("status"); strings.Contains(stderr, "source .trivet/env") != running {
			t.Errorf("with running = %t, the error is: %s", running, stderr)
		}
		lock.Close()
	}
}

func TestInvalidNamesOfPrograms(t *testing.T) {
	f := &clitest.Fixture{T: t, Commands: append(Commands(), status.NewCommand)}
	for command, want := range map[string]string{
		"dev 3000":              "must be NAME=PORT",
		"dev web=70000":         "must be NAME=PORT",
		"dev My_App=3000":       "invalid name",
		"dev web=3000 api=3000": "repeats",
		"status [python3]":      "start trivet dev with NAME=PORT",
	} {
		if _, stderr, code := f.Run(strings.Fields(command)...); code != render.ExitUsage || !strings.Contains(stderr, want) {
			t.Errorf("%s: exit %d, %s; want a usage error with %q", command, code, stderr, want)
		}
	}
}

func TestChooseNamespace(t *testing.T) {
	projects := map[string][]string{"my-app": {"web"}, "other": {"a", "b"}}
	for dir, want := range map[string]string{"My_App": "my-app", "home": "other"} {
		if got := chooseNamespace(projects, dir); got != want {
			t.Errorf("in %s, the namespace is %s, want %s", dir, got, want)
		}
	}
}
