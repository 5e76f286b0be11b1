//go:build linux

package daemon

import (
	"errors"
	"os"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/cmd/trivet/internal/cli/login"
	"trivet/cmd/trivet/internal/cli/module"
	"trivet/cmd/trivet/internal/cli/status"
	"trivet/internal/devdir"
	"trivet/internal/output/render"
	"trivet/internal/sys/fsutil"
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
		"written by a newer trivet":    {devdir.LockFile: {}, "format-version": {Data: []byte("2\n")}},
		"newKey: unknown key":          {devdir.LockFile: {}, "server-1.yaml": {Data: []byte("newKey: 1")}, "server-2.yaml": {}, "server-3.yaml": {}},
		"was created with --servers 1": {devdir.LockFile: {}, "server-1.yaml": {}},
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

func TestChoiceBetweenDevAndKubernetes(t *testing.T) {
	home := t.TempDir()
	err := os.CopyFS(home, fstest.MapFS{
		"state/trivet/dev/context.yaml": {Data: []byte("contexts: [{name: dev, servers: ['127.0.0.1:1'], credentials: missing}]")},
		"state/trivet/dev/dev.lock":     {},
		"kubeconfig": {Data: []byte(`{"current-context": "prod", "contexts": [{"name": "prod", "context": {"cluster": "c", "user": "u"}}],
			"users": [{"name": "u", "user": {"token": "t"}}], "clusters": [{"name": "c", "cluster": {"server": "https://127.0.0.1:1"}}]}`)},
	})
	lock, lockErr := fsutil.TryLock(home + "/state/trivet/dev/dev.lock")
	if err != nil || lockErr != nil {
		t.Fatal(err, lockErr)
	}
	f := &clitest.Fixture{
		T: t, Commands: []cli.Factory{module.NewCommand, status.NewCommand, login.NewContextCommand},
		Env: map[string]string{"HOME": home, "XDG_STATE_HOME": home + "/state", "KUBECONFIG": home + "/kubeconfig"},
	}
	want := func(command, pattern string) {
		t.Helper()
		if stdout, stderr, _ := f.Run(strings.Fields(command + " --timeout 100ms")...); !regexp.MustCompile(pattern).MatchString(stdout + stderr) {
			t.Errorf("%s: want %q in:\n%s%s", command, pattern, stdout, stderr)
		}
	}
	const change, triedDev = "module delete requests", "trivet/dev/missing"
	want(change, `(?s)^Using trivet dev. For Kubernetes context prod.*`+triedDev)
	want("context list", `trivet-dev +yes.*\nkubernetes +no`)
	want("context list --context prod", `trivet-dev +no.*\nkubernetes +yes`)
	want("context use kubernetes", "")
	want("status", "^Using your current context kubernetes")
	want(change+" --context trivet-dev", triedDev)

	if err := errors.Join(lock.Close(), os.RemoveAll(home+"/.config")); err != nil {
		t.Fatal(err)
	}
	want("status", "^Using Kubernetes context prod, because trivet dev is not running")
	want(change, "^Error: trivet dev is not running, and this command would make changes in Kubernetes context prod")
	want("status --context trivet-dev", "^Error: trivet dev is not running")
	f.Env = map[string]string{"HOME": t.TempDir()}
	want("status", "^Error: no context file, and no kubeconfig")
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
