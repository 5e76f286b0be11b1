package dockerimage

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os/exec"
	"slices"
	"strings"

	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// EngineArch returns the architecture of the engine that the docker command uses. It fails
// if no engine responds, or if it does not run Linux containers.
func EngineArch(ctx context.Context) (string, error) {
	out, err := docker(ctx, nil, "version", "--format", "{{.Server.Os}}/{{.Server.Arch}}")
	if errors.Is(err, exec.ErrNotFound) {
		return "", errs.Errorf(codes.FailedPrecondition, "docker is not installed").
			WithHint("install Docker Desktop or another engine, and put its docker command on your PATH")
	}
	if err != nil {
		return "", errs.Errorf(codes.Unavailable, "%w", err).WithHint(`start Docker, and check that "docker version" shows a server`)
	}
	system, arch, _ := strings.Cut(strings.TrimSpace(string(out)), "/")
	if system != "linux" {
		return "", errs.Errorf(codes.FailedPrecondition, "Docker runs %s containers", system).
			WithHint(`choose "Switch to Linux containers" in the menu of Docker Desktop`)
	}
	return arch, nil
}

// Loaded describes an image in the engine, as "docker image inspect" does.
type Loaded struct {
	ID           string
	RepoTags     []string
	Architecture string
	Config       struct{ Labels map[string]string }
	RootFS       struct{ Layers []digest.Digest }
}

// Matches reports whether the image has the given build of trivet.
func (l Loaded) Matches(version, commit, arch string) bool {
	labels := l.Config.Labels
	return labels[ocispec.AnnotationVersion] == version && labels[ocispec.AnnotationRevision] == commit && l.Architecture == arch
}

// Inspect returns the image with a name or an ID. It fails if the engine has none.
func Inspect(ctx context.Context, name string) (Loaded, error) {
	var l Loaded
	out, err := docker(ctx, nil, "image", "inspect", "--format", "{{json .}}", name)
	if err == nil {
		err = json.Unmarshal(out, &l)
	}
	return l, err
}

// Load puts the image in the engine, unless it is already there. The image that had its
// tag before is deleted if no other tag and no container refers to it.
func (i Image) Load(ctx context.Context) (Loaded, error) {
	layer, config, err := i.assemble()
	if err != nil {
		return Loaded{}, err
	}
	old, _ := Inspect(ctx, i.Tag) // zero if there is none
	if slices.Equal(old.RootFS.Layers, config.RootFS.DiffIDs) && maps.Equal(old.Config.Labels, config.Config.Labels) {
		return old, nil
	}
	var archive bytes.Buffer
	if err := writeArchive(&archive, i.Tag, config, layer); err != nil {
		return Loaded{}, err
	}
	if _, err := docker(ctx, &archive, "load", "--quiet"); err != nil {
		return Loaded{}, err
	}
	if old.ID != "" {
		if now, err := Inspect(ctx, old.ID); err == nil && len(now.RepoTags) == 0 {
			_, _ = docker(ctx, nil, "image", "rm", old.ID) // fails if a container uses it
		}
	}
	return Inspect(ctx, i.Tag)
}

// docker runs a command and returns its standard output.
func docker(ctx context.Context, stdin io.Reader, args ...string) ([]byte, error) {
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, "docker", args...)
	cmd.Stdin, cmd.Stderr = stdin, &stderr
	out, err := cmd.Output()
	if _, exited := errors.AsType[*exec.ExitError](err); exited {
		return nil, fmt.Errorf("docker %s: %s", args[0], cmp.Or(strings.TrimSpace(stderr.String()), err.Error()))
	}
	return out, err
}
