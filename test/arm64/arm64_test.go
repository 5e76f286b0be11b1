//go:build e2e

package arm64

import (
	"debug/elf"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/dev/devenv"
	"trivet/test/doctest"
	"trivet/test/kit/devtest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
)

const clusterTimeout = time.Minute

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

func TestARM64(t *testing.T) {
	needs.Proof(t)
	needs.Machine(t)
	binary := buildImage(t)
	t.Run("qemu", func(t *testing.T) { useCluster(t, emulate(t, binary)) })
}

func TestImageArch(t *testing.T) {
	needs.Programs(t, "bash")
	// An empty want means that the script must fail.
	for _, tc := range []struct{ choice, kubectl, docker, want string }{
		{kubectl: "echo arm64 arm64", docker: "echo amd64", want: "arm64"},
		{kubectl: "exit 1", docker: "echo arm64", want: "arm64"},
		{choice: "arm64", kubectl: "echo amd64", want: "arm64"},
		{choice: "x86_64"},
		{kubectl: "echo arm64 amd64 arm64"},
		{docker: "exit 1"},
	} {
		dir := t.TempDir()
		writeScript(t, dir+"/kubectl", tc.kubectl)
		writeScript(t, dir+"/docker", tc.docker)
		cmd := exec.CommandContext(t.Context(), "bash", "../../deploy/image-arch.sh")
		cmd.Env = append(cmd.Environ(), "TRIVET_ARCH="+tc.choice, "PATH="+dir+":"+os.Getenv("PATH"))
		out, err := cmd.Output()
		if strings.TrimSpace(string(out)) != tc.want || (err != nil) != (tc.want == "") {
			t.Errorf("%+v: got %q, %v", tc, out, err)
		}
	}
}

func writeScript(t *testing.T, path, script string) {
	if err := os.WriteFile(path, []byte("#!/bin/sh\n"+script+"\n"), 0o700); err != nil {
		t.Fatal(err)
	}
}

// buildImage runs "make image" with the settings of an Intel Mac whose cluster has arm64
// nodes. It returns the binary of the image that Docker was given.
func buildImage(t *testing.T) string {
	needs.Programs(t, "make")
	dir := t.TempDir()
	writeScript(t, dir+"/kubectl", "echo arm64 arm64")
	writeScript(t, dir+"/docker", `case "$*" in version*) echo amd64 ;; build*linux/arm64*) shift $(($# - 1)); cp -R "$1/." "${0%/*}" ;; esac`)
	cmd := exec.CommandContext(t.Context(), "make", "-C", "../..", "image")
	cmd.Env = append(cmd.Environ(), "GOOS=darwin", "GOARCH=amd64", "TRIVET_ARCH=", "PATH="+dir+":"+os.Getenv("PATH"))
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("make image: %v\n%s", err, out)
	}
	if _, err := os.Stat(dir + "/licenses/THIRD_PARTY_NOTICES"); err != nil {
		t.Errorf("the image has no notices: %v", err)
	}
	f, err := elf.Open(dir + "/trivet")
	if err != nil {
		t.Fatalf("the image has no Linux program: %v", err)
	}
	defer f.Close()
	if f.Machine != elf.EM_AARCH64 {
		t.Fatalf("the image's program is for %s, want arm64", f.Machine)
	}
	return dir + "/trivet"
}

// emulate returns a program named trivet that runs binary. trivet starts copies of itself,
// so the kernel must know the emulator. It does so only in a new user namespace.
func emulate(t *testing.T, binary string) string {
	if runtime.GOARCH == "arm64" {
		return binary
	}
	needs.Programs(t, "qemu-aarch64", "unshare")
	const enter = `exec unshare --user --map-root-user --mount sh -ec 'cd /proc/sys/fs; mount -t binfmt_misc none binfmt_misc
printf %s ":arm64:M:18:\xb7\x00::$(command -v qemu-aarch64):P" >binfmt_misc/register
cd "$OLDPWD"; exec "$@"' sh `
	needs.Kernel(t, func() error {
		if out, err := exec.Command("sh", "-c", enter+"true").CombinedOutput(); err != nil {
			return fmt.Errorf("%w: binfmt_misc in a user namespace needs Linux 6.7: %s", errors.ErrUnsupported, out)
		}
		return nil
	})
	path := filepath.Join(t.TempDir(), "trivet")
	writeScript(t, path, enter+binary+` "$@"`)
	return path
}

func useCluster(t *testing.T, trivet string) {
	needs.Root(t)
	needs.Programs(t, "curl", "python3")
	env, err := devenv.Start(harness.Deadline(t, clusterTimeout), devenv.Options{
		Dir: harness.Dir(t), Exe: harness.Binary(t), Servers: 3, Nodes: 1, Modules: true, Operator: true,
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := env.Close(); err != nil {
			t.Error(err)
		}
	})
	// The arm64 server continues from the files of a native one.
	server := env.Servers[0]
	stopErr := server.Stop()
	server.Path = trivet
	if err := errors.Join(stopErr, server.Start(), server.WaitReady(harness.Deadline(t, clusterTimeout))); err != nil {
		t.Fatal(err)
	}

	variables := []string{
		"-i", "-C", t.TempDir(), "PATH=" + filepath.Dir(trivet) + ":" + os.Getenv("PATH"), "HOME=" + t.TempDir(),
		"TRIVET_CONFIG=" + env.ContextFile, "SAMPLE_URL=" + strings.TrimSuffix(env.URLs[0], "/"), fmt.Sprint("PORT=", harness.FreePort(t)),
	}
	session := doctest.NewSession(func(args ...string) harness.Command {
		return harness.Command{Name: "terminal", Path: "env", Args: slices.Concat(variables, args)}
	})
	for _, block := range doctest.Load(t, "testdata/session.md") {
		session.Run(t, block)
	}

	// The state machine must give the same bytes on both architectures.
	ops, err := devtest.Connect(harness.Deadline(t, clusterTimeout), env)
	if err != nil {
		t.Fatal(err)
	}
	defer ops.Close()
	if _, err := ops.SameState(harness.Deadline(t, clusterTimeout)); err != nil || !server.Running() {
		t.Errorf("the arm64 server has stopped or diverged: %v\n%s", err, server.LogTail())
	}
}
