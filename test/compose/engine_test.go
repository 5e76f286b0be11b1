//go:build e2e

package compose

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"trivet/internal/sys/netns"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

const (
	daemonStartTimeout = time.Minute
	daemonPingTimeout  = 5 * time.Second
	// commandTimeout limits one Docker or Compose command.
	commandTimeout = 3 * time.Minute
)

// composeVariable names the compose command to use.
const composeVariable = "TRIVET_COMPOSE"

// docker is a Docker engine.
type docker struct {
	t testing.TB
	// env is added to the environment of every command.
	env []string
	// ns is the daemon's network namespace, or nil for the host's.
	ns *netnstest.Namespace
}

// startDocker uses the running daemon, or starts one for the test.
func startDocker(t testing.TB) *docker {
	t.Helper()
	needs.Machine(t)
	e := &docker{t: t}
	if _, err := exec.LookPath("docker"); err != nil {
		t.Skip("SKIP reason: docker is not installed (Debian package docker.io)")
	}
	if _, err := e.try(daemonPingTimeout, "docker", "version"); err == nil {
		return e
	}
	dockerd, err := exec.LookPath("dockerd")
	if err != nil {
		t.Skip("SKIP reason: no Docker engine answers, and dockerd is not installed (Debian package docker.io)")
	}
	if os.Getuid() != 0 {
		t.Skip("SKIP reason: no Docker engine answers, and only root can start one")
	}
	e.start(dockerd)
	return e
}

func (e *docker) start(dockerd string) {
	e.t.Helper()
	e.ns = netnstest.New(e.t)
	// t.TempDir is too long for a socket path.
	dir, err := os.MkdirTemp("", "trivet-docker-")
	if err != nil {
		e.t.Fatal(err)
	}
	e.t.Cleanup(func() {
		if err := os.RemoveAll(dir); err != nil {
			e.t.Error(err)
		}
	})
	socket := "unix://" + filepath.Join(dir, "docker.sock")
	e.env = append(e.env, "DOCKER_HOST="+socket)
	p := harness.Launch(e.t, harness.Command{
		Name: "dockerd", Path: dockerd, Net: e.ns,
		Args: []string{
			"--host", socket, "--data-root", filepath.Join(dir, "data"), "--exec-root", filepath.Join(dir, "exec"),
			"--pidfile", filepath.Join(dir, "pid"),
		},
	})
	err = wait.Poll(harness.Deadline(e.t, daemonStartTimeout), func() error {
		if !p.Running() {
			return nil // exited; stop waiting
		}
		_, err := e.try(daemonPingTimeout, "docker", "version")
		return err
	})
	if err != nil || !p.Running() {
		e.t.Skipf("SKIP reason: a Docker engine cannot be started here: %s", lastLine(p.Stderr()))
	}
}

func lastLine(text string) string {
	lines := strings.Split(strings.TrimSpace(text), "\n")
	return lines[len(lines)-1]
}

func tail(text string) string {
	const maxBytes = 4000
	return text[max(0, len(text)-maxBytes):]
}

// dial connects from the daemon's network namespace.
func (e *docker) dial(ctx context.Context, address string) (net.Conn, error) {
	if e.ns == nil {
		return (&net.Dialer{}).DialContext(ctx, "tcp", address)
	}
	return netns.Dial(ctx, e.ns.NS, "tcp", address, nil)
}

// listen listens in the daemon's network namespace.
func (e *docker) listen() net.Listener {
	e.t.Helper()
	const address = "127.0.0.1:0"
	var ln net.Listener
	var err error
	if e.ns == nil {
		ln, err = net.Listen("tcp", address)
	} else {
		ln, err = netns.Listen(e.t.Context(), e.ns.NS, "tcp", address)
	}
	if err != nil {
		e.t.Fatal(err)
	}
	return ln
}

// freePort returns a currently unused port.
func (e *docker) freePort() string {
	e.t.Helper()
	ln := e.listen()
	defer ln.Close()
	return portOf(ln)
}

func portOf(ln net.Listener) string {
	_, port, _ := net.SplitHostPort(ln.Addr().String())
	return port
}

// try runs a command in the repository root and returns its trimmed output.
func (e *docker) try(d time.Duration, name string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), d) // also used during cleanup
	defer cancel()
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = "../.."
	cmd.Env = append(os.Environ(), e.env...)
	cmd.WaitDelay = time.Second
	var out, errOut bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errOut
	if err := cmd.Run(); err != nil {
		return "", fmt.Errorf("%s %s: %w\n%s", name, strings.Join(args, " "), err, tail(errOut.String()))
	}
	return strings.TrimSpace(out.String()), nil
}

// run is like try but fails the test on error.
func (e *docker) run(name string, args ...string) string {
	e.t.Helper()
	out, err := e.try(commandTimeout, name, args...)
	if err != nil {
		e.t.Fatal(err)
	}
	return out
}

// findCompose returns the installed Compose command.
func (e *docker) findCompose() []string {
	e.t.Helper()
	if words := strings.Fields(os.Getenv(composeVariable)); len(words) > 0 {
		return words
	}
	if _, err := exec.LookPath("docker-compose"); err == nil {
		return []string{"docker-compose"}
	}
	if _, err := e.try(daemonPingTimeout, "docker", "compose", "version"); err != nil {
		e.t.Skip("SKIP reason: neither docker-compose (Debian package docker-compose) nor docker compose is installed")
	}
	return []string{"docker", "compose"}
}
