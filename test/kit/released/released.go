// Package released gives tests and tools the released commits, with their sources and builds.
//
// [Commits] and [Files] need only the checkout. [Source] and [Build] need its git history too.
package released

import (
	_ "embed"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
)

//go:embed releases.txt
var list string

// Commits returns the released commits, oldest first.
func Commits() []string { return regexp.MustCompile(`(?m)^[0-9a-f]+`).FindAllString(list, -1) }

// Last returns the latest released commit.
func Last() string {
	all := Commits()
	return all[len(all)-1]
}

// Files returns the directory, from the root of the checkout, of the files that a commit's build has written.
func Files(commit string) string { return filepath.Join("test", "formats", "testdata", commit) }

// Source returns a directory with the files of a commit. It is in the user's cache, and must not be changed.
func Source(commit string) (string, error) {
	return cached(commit, "source", func(dir string) error {
		const script = `git -C "$(git rev-parse --show-toplevel)" archive -o "$2.tar" "$1" && mkdir "$2" && tar -xf "$2.tar" -C "$2"`
		if err := run(exec.Command("sh", "-c", script, "sh", commit, dir)); err != nil {
			return fmt.Errorf("read the release %s from git, which needs the whole history: %w", commit, err)
		}
		return nil
	})
}

// Build returns the path of the trivet command of a commit. Its version is the commit.
func Build(commit string) (string, error) {
	source, err := Source(commit)
	if err != nil {
		return "", err
	}
	dir, err := cached(commit, "bin", func(dir string) error {
		flags := fmt.Sprintf("-ldflags=-s -w -X trivet/internal/build.Version=%s -X trivet/internal/build.commit=%[1]s", commit)
		cmd := exec.Command("go", "-C", source, "build", "-buildvcs=false", flags, "-o", dir+string(filepath.Separator), "./cmd/trivet")
		cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
		return run(cmd)
	})
	return filepath.Join(dir, "trivet"), err
}

// cached returns a directory in the user's cache. If it is missing, create makes it under another name.
func cached(commit, name string, create func(dir string) error) (string, error) {
	cache, err := os.UserCacheDir()
	if err != nil {
		return "", err
	}
	dir := filepath.Join(cache, "trivet", "releases", commit, name)
	if _, err := os.Stat(dir); err == nil {
		return dir, nil
	}
	if err := os.MkdirAll(filepath.Dir(dir), 0o755); err != nil {
		return "", err
	}
	work, err := os.MkdirTemp(filepath.Dir(dir), "new-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(work)
	if err := create(filepath.Join(work, name)); err != nil {
		return "", err
	}
	// Another process may have been quicker.
	if err := os.Rename(filepath.Join(work, name), dir); err != nil && !errors.Is(err, os.ErrExist) {
		return "", err
	}
	return dir, nil
}

func run(cmd *exec.Cmd) error {
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", cmd.Args[0], err, out)
	}
	return nil
}
