package devdocker

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/dockerimage"
	"trivet/internal/errs"
)

// localTag names the image that FindImage makes. It is not "trivet:dev", which may be meant
// for a cluster of another architecture.
const localTag = "trivet:local"

// A Build identifies the running CLI.
type Build struct {
	// Executable is the path of its binary.
	Executable      string
	Version, Commit string
}

// isExact reports whether every binary with this version and commit has the same source.
func (b Build) isExact() bool {
	return b.Commit != "unknown" && b.Version != "devel" && !strings.HasSuffix(b.Version, "-dirty")
}

// FindImage returns an image of trivet that can run beside the CLI. It is the first of:
//
//  1. chosen, if that is not empty
//  2. an image in the engine that has the CLI's version and commit
//  3. an image of the CLI's own binary, if the engine can run that
//  4. an image compiled from the checkout that holds the CLI's binary
//
// It never asks a registry. Without any of these, the error has the command to run.
func FindImage(ctx context.Context, chosen string, cli Build, progress func(format string, args ...any)) (string, error) {
	arch, err := dockerimage.EngineArch(ctx)
	if err != nil {
		return "", err
	}
	if chosen != "" {
		progress("using the image %s, from TRIVET_IMAGE", chosen)
		return checkChosen(ctx, chosen, arch)
	}
	release := strings.TrimPrefix(cli.Version, "v")
	if cli.isExact() {
		for _, tag := range []string{"trivet:" + release, localTag, "trivet:dev"} {
			if l, err := dockerimage.Inspect(ctx, tag); err == nil && l.Matches(cli.Version, cli.Commit, arch) {
				progress("using the image %s", tag)
				return l.ID, nil
			}
		}
	}
	image := dockerimage.Image{Binary: cli.Executable, Version: cli.Version, Commit: cli.Commit}
	if own, _ := dockerimage.Arch(cli.Executable); own != arch {
		checkout := findCheckout(cli.Executable)
		if checkout == "" {
			return "", errs.Errorf(codes.FailedPrecondition, "Docker has no image of trivet %s for linux/%s", cli.Version, arch).
				WithHint("%s", explainLoading(cli.Version, arch))
		}
		progress("compiling %s for linux/%s, which takes some minutes the first time", checkout, arch)
		image, err = dockerimage.Compile(ctx, checkout, arch)
		if err != nil {
			return "", err
		}
	}
	image.Tag = localTag
	progress("using the image %s, made from %s", image.Tag, image.Binary)
	l, err := image.Load(ctx)
	return l.ID, err
}

// checkChosen refuses an image that would run under emulation, which has no eBPF.
func checkChosen(ctx context.Context, name, arch string) (id string, err error) {
	l, err := dockerimage.Inspect(ctx, name)
	if err != nil {
		return "", errs.Errorf(codes.NotFound, "%w", err).WithHint("run docker pull %s, or unset TRIVET_IMAGE", name)
	}
	if l.Architecture != arch {
		return "", errs.Errorf(codes.FailedPrecondition, "the image %s is for %s, but Docker runs on %s", name, l.Architecture, arch).
			WithHint("unset TRIVET_IMAGE, or build it with: make image TRIVET_ARCH=%s", arch)
	}
	return l.ID, nil
}

var (
	releaseVersion = regexp.MustCompile(`^v\d+\.\d+\.\d+(-(alpha|beta|rc)[.\d]*)?$`)
	trivetModule   = regexp.MustCompile(`(?m)^module trivet\s`)
)

func explainLoading(version, arch string) string {
	if releaseVersion.MatchString(version) {
		return fmt.Sprintf("get the image from the same release as this program, and run: docker load -i trivet_%s_image_%s.tar", version[1:], arch)
	}
	return `in a checkout, with Go installed, run "go build -o bin/ ./cmd/trivet" and use bin/trivet, which builds the image by itself`
}

// findCheckout returns the checkout that has the executable in its root or in bin, or "" if
// there is none or Go is missing. It ignores the working directory, whose code the user may
// not trust with a privileged container.
func findCheckout(executable string) string {
	executable, linkErr := filepath.EvalSymlinks(executable)
	_, goErr := exec.LookPath("go")
	dir := filepath.Dir(executable)
	if filepath.Base(dir) == "bin" {
		dir = filepath.Dir(dir)
	}
	mod, _ := os.ReadFile(filepath.Join(dir, "go.mod"))
	if linkErr != nil || goErr != nil || !trivetModule.Match(mod) {
		return ""
	}
	return dir
}
