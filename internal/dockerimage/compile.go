package dockerimage

import (
	"cmp"
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
)

// Compile builds bin/linux-ARCH/trivet in a checkout, whatever system the environment
// selects, and returns its image without a tag.
func Compile(ctx context.Context, checkout, arch string) (Image, error) {
	git := func(args ...string) string {
		// A source archive has no history.
		out, _ := exec.CommandContext(ctx, "git", append([]string{"-C", checkout}, args...)...).Output()
		return strings.TrimSpace(string(out))
	}
	binary := filepath.Join("bin", "linux-"+arch, "trivet")
	i := Image{
		Binary:  filepath.Join(checkout, binary),
		Version: cmp.Or(git("describe", "--tags", "--always", "--dirty"), "unknown"),
		Commit:  git("rev-parse", "--short=12", "HEAD"),
	}
	// The flags are those of the Makefile, whose build cache this shares.
	cmd := exec.CommandContext(ctx, "go", "build", "-trimpath", "-gcflags=all=-dwarf=false", "-o", binary,
		"-ldflags", "-s -w -X trivet/internal/build.Version="+i.Version+" -X trivet/internal/build.commit="+i.Commit, "./cmd/trivet")
	cmd.Dir = checkout
	cmd.Env = append(cmd.Environ(), "GOOS=linux", "GOARCH="+arch, "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return Image{}, fmt.Errorf("build trivet for linux/%s: %w\n%s", arch, err, out)
	}
	return i, nil
}
