//go:build linux

// Package dockertest runs a Docker engine that is as far from its client as that of Docker
// Desktop: it has its own network, mount and PID namespaces, no route to anywhere, and its
// own /tmp and /run. It needs root and no registry.
package dockertest

import (
	"archive/tar"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/dev/launch"
	"trivet/test/kit/needs"
)

// Image has no programs. It runs those of the machine, which [Mounts] supplies.
const Image = "machine:test"

// Mounts are the volumes that a container of [Image] needs, as SOURCE:TARGET:ro.
var Mounts = []string{"/usr:/usr:ro", "/etc/alternatives:/etc/alternatives:ro"}

// Programs are those that an Engine needs.
var Programs = []string{"docker", "dockerd", "unshare"}

const startTimeout = time.Minute

// script is the first process of the namespaces, whose end takes all containers and their
// files with it. It keeps the directory $0, with the socket, and those in its arguments.
const script = `set -e
mount -t tmpfs none /run
for dir in "$0" "$@"; do mount --mkdir --bind "$dir" "/run/kept$dir"; done
mount -t tmpfs none /tmp
for dir in "$0" "$@"; do mount --mkdir --bind "/run/kept$dir" "$dir"; done
echo {} >/tmp/daemon.json
TMPDIR=/tmp dockerd --host "unix://$0/docker.sock" --host unix:///run/docker.sock \
  --config-file /tmp/daemon.json --data-root /tmp/data --iptables=false &
wait`

// An Engine is a running Docker daemon that has [Image].
type Engine struct {
	// Env selects the engine.
	Env []string

	dir    string
	daemon *launch.Process
}

// Launch starts an engine that can also bind the given directories. The caller must stop it.
func Launch(ctx context.Context, shared ...string) (*Engine, error) {
	unshare, err := exec.LookPath("unshare")
	if err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("", "trivet-docker-")
	if err != nil {
		return nil, err
	}
	e := &Engine{Env: []string{"DOCKER_HOST=unix://" + dir + "/docker.sock", "DOCKER_CONFIG=" + dir}, dir: dir, daemon: &launch.Process{
		Name: "dockerd", Path: unshare, LogFile: filepath.Join(dir, "log"), DeathSignal: syscall.SIGKILL,
		Args: append([]string{"--net", "--mount", "--pid", "--mount-proc", "--kill-child", "sh", "-c", script, dir}, shared...),
	}}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	if err = e.daemon.Start(); err == nil {
		err = e.daemon.WaitUntil(ctx, func() error {
			_, err := e.run(ctx, nil, "version")
			return err
		})
	}
	if err == nil {
		_, err = e.run(ctx, imageArchive(), "import", "-", Image)
	}
	if err != nil {
		return nil, errors.Join(err, e.Stop())
	}
	return e, nil
}

// Start is like [Launch] for an engine that stops when the test ends.
func Start(t testing.TB, shared ...string) *Engine {
	t.Helper()
	needs.Root(t)
	needs.Programs(t, Programs...)
	e, err := Launch(t.Context(), shared...)
	if err != nil {
		t.Skipf("a Docker engine cannot be started here: %v", err)
	}
	t.Cleanup(func() {
		if err := e.Stop(); err != nil {
			t.Error(err)
		}
	})
	return e
}

// Admit lets a user other than root use the engine.
func (e *Engine) Admit(uid int) error {
	return errors.Join(os.Chown(e.dir, uid, -1), os.Chown(e.dir+"/docker.sock", uid, -1))
}

// NetPath returns the path of the network namespace in which the engine publishes ports.
func (e *Engine) NetPath() string { return fmt.Sprintf("/proc/%d/ns/net", e.daemon.PID()) }

// Enter returns a prefix for a command line that runs on the engine's machine, until the engine stops.
func (e *Engine) Enter() []string {
	ns := fmt.Sprintf("/proc/%d/ns/", e.daemon.PID())
	return []string{"nsenter", "--net=" + ns + "net", "--mount=" + ns + "mnt", "--pid=" + ns + "pid_for_children"}
}

// Stop ends the engine and its containers.
func (e *Engine) Stop() error {
	var err error
	if e.daemon.Running() {
		err = e.daemon.Kill()
	}
	return errors.Join(err, os.RemoveAll(e.dir))
}

// RunArgs returns the arguments of "docker run" for a command in [Image].
func RunArgs(command ...string) (args []string) {
	for _, mount := range Mounts {
		args = append(args, "--volume", mount)
	}
	return append(append(args, Image), command...)
}

// Run runs a docker command and returns its trimmed output.
func (e *Engine) Run(t testing.TB, args ...string) string {
	t.Helper()
	out, err := e.run(t.Context(), nil, args...)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

func (e *Engine) run(ctx context.Context, stdin io.Reader, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, "docker", args...)
	cmd.Env, cmd.Stdin = append(os.Environ(), e.Env...), stdin
	out, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("docker %s: %w: %s", args[0], err, out)
	}
	return strings.TrimSpace(string(out)), nil
}

// imageArchive returns the root directory of a system with a merged /usr.
func imageArchive() io.Reader {
	var archive bytes.Buffer
	w := tar.NewWriter(&archive)
	// Writes to a buffer cannot fail.
	for _, name := range []string{"bin", "sbin", "lib", "lib64"} {
		_ = w.WriteHeader(&tar.Header{Typeflag: tar.TypeSymlink, Name: name, Linkname: "usr/" + name})
	}
	_ = w.WriteHeader(&tar.Header{Typeflag: tar.TypeDir, Name: "tmp/", Mode: 0o1777})
	_ = w.Close()
	return &archive
}
