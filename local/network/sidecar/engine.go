package sidecar

import (
	"archive/tar"
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"embed"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	"trivet/local/runsession/proctree"
)

const (
	// helperPath is the only file of the sidecar's image.
	helperPath = "/trivet-sidecar"
	// SessionLabel holds the sidecar's name, on its volumes and on the containers that join it.
	SessionLabel = "trivet.session"
	// engineTimeout limits a step that the engine may never complete, such as a removal.
	engineTimeout = time.Minute
	// removalInterval is the time between checks whether containers are gone.
	removalInterval = 50 * time.Millisecond
)

//go:embed helper/*.bin
var helpers embed.FS

// An Engine is the container engine that the docker command selects.
type Engine struct {
	// Platform is such as linux/arm64.
	Platform string

	helper []byte
}

// FindEngine returns the engine, or an error with a remedy if it cannot run a sidecar.
func FindEngine(ctx context.Context) (*Engine, error) {
	out, err := docker(ctx, nil, "version", "--format", "{{.Server.Os}}/{{.Server.Arch}}")
	if errors.Is(err, exec.ErrNotFound) {
		return nil, errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint("install Docker, or put its docker command in PATH")
	} else if err != nil {
		return nil, errs.Errorf(codes.Unavailable, "%w", err).
			WithHint("start Docker, or select an engine with DOCKER_HOST or DOCKER_CONTEXT")
	}
	e := &Engine{Platform: out}
	e.helper, err = helpers.ReadFile("helper/helper-" + strings.TrimPrefix(e.Platform, "linux/") + ".bin")
	if err != nil {
		return nil, errs.Errorf(codes.FailedPrecondition, "the Docker engine runs %s containers", e.Platform).
			WithHint("use an engine for linux/amd64 or linux/arm64; in Docker Desktop, switch to Linux containers")
	}
	return e, nil
}

// image returns the name of the sidecar's image, which changes with the helper.
func (e *Engine) image() string { return fmt.Sprintf("trivet-sidecar:%.6x", sha256.Sum256(e.helper)) }

// importImage creates the sidecar's image unless the engine has it.
func (e *Engine) importImage(ctx context.Context) error {
	if _, err := docker(ctx, nil, "image", "inspect", e.image()); err == nil {
		return nil
	}
	var archive bytes.Buffer
	w := tar.NewWriter(&archive)
	// Writes to a buffer cannot fail.
	_ = w.WriteHeader(&tar.Header{Name: helperPath[1:], Mode: 0o755, Size: int64(len(e.helper))})
	_, _ = w.Write(e.helper)
	_ = w.Close()
	_, err := docker(ctx, &archive, "import", "--platform", e.Platform, "-", e.image())
	return err
}

// newCommand returns a docker command that the keys of the terminal do not signal.
func newCommand(ctx context.Context, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, "docker", args...)
	cmd.Env = append(os.Environ(), "DOCKER_CONTENT_TRUST=0") // the sidecar's image has no signature
	cmd.SysProcAttr, cmd.WaitDelay = proctree.DetachedAttr(), time.Second
	return cmd
}

// docker runs a command and returns its trimmed output.
func docker(ctx context.Context, stdin io.Reader, args ...string) (string, error) {
	var stdout, stderr strings.Builder
	cmd := newCommand(ctx, args...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = stdin, &stdout, &stderr
	if err := cmd.Run(); err != nil {
		return "", fmt.Errorf("docker %s: %w", args[0], cmp.Or(context.Cause(ctx), explain(err, stderr.String())))
	}
	return strings.TrimSpace(stdout.String()), nil
}

// explain prefers the message of a docker command to its exit status.
func explain(err error, stderr string) error {
	stderr, _, _ = strings.Cut(stderr, "\nRun 'docker ")
	if message := strings.Join(strings.Fields(stderr), " "); message != "" {
		return fmt.Errorf("%.1000s", strings.TrimPrefix(message, "docker: "))
	}
	return err
}

// RemoveContainers stops the containers that have a label, given as KEY=VALUE, and returns
// when they are gone.
func RemoveContainers(label string) error { return removeAll("label=" + label) }

func removeAll(filter string) error {
	ctx, cancel := context.WithTimeout(context.Background(), engineTimeout)
	defer cancel()
	for {
		out, err := docker(ctx, nil, "ps", "--all", "--quiet", "--filter", filter)
		if err != nil || out == "" {
			return err
		}
		// These fail for a container that the engine is removing already.
		_, _ = docker(ctx, nil, append([]string{"stop"}, strings.Fields(out)...)...)
		if _, err := docker(ctx, nil, append([]string{"rm", "--force", "--volumes"}, strings.Fields(out)...)...); err != nil {
			_ = retry.Sleep(ctx, removalInterval) // the next command notices the deadline
		}
	}
}

// Remove removes all that remains of the sidecar with a name, whose process has died.
func Remove(name string) error {
	label := SessionLabel + "=" + name
	err := errors.Join(os.RemoveAll(dirOf(name)), RemoveContainers(label), removeAll("name="+name))
	ctx, cancel := context.WithTimeout(context.Background(), engineTimeout)
	defer cancel()
	// The engine removes a volume with its last container, unless that was removed without --volumes.
	volumes, listErr := docker(ctx, nil, "volume", "ls", "--quiet", "--filter", "label="+label)
	if volumes != "" {
		_, listErr = docker(ctx, nil, append([]string{"volume", "rm", "--force"}, strings.Fields(volumes)...)...)
	}
	return errors.Join(err, listErr)
}
