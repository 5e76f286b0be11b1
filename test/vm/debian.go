//go:build linux

package vm

import (
	"archive/tar"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"trivet/internal/sys/fsutil"
)

// metaPackage depends on the newest kernel for virtual machines.
const metaPackage = "linux-image-cloud-amd64"

// findKernel returns the path of a kernel image, downloading one if necessary.
func findKernel(ctx context.Context) (string, error) {
	if file := os.Getenv("TRIVET_VM_KERNEL"); file != "" {
		return file, nil
	}
	cache, err := os.UserCacheDir()
	if err != nil {
		return "", err
	}
	cache = filepath.Join(cache, "trivet", "vm")
	known, err := filepath.Glob(filepath.Join(cache, "vmlinuz-*"))
	if err != nil {
		return "", err
	}
	if len(known) > 0 {
		return slices.Max(known), nil
	}
	if err := os.MkdirAll(cache, 0o755); err != nil {
		return "", err
	}
	return fetchKernel(ctx, cache)
}

// fetchKernel downloads the kernel package and extracts the image into cache.
func fetchKernel(ctx context.Context, cache string) (string, error) {
	dir, err := os.MkdirTemp(cache, "fetch-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(dir)
	err = download(ctx, dir)
	if err != nil && os.Getuid() == 0 {
		// The package lists may be stale.
		if _, err := runCommand(ctx, dir, "apt-get", "update", "-qq"); err != nil {
			return "", err
		}
		err = download(ctx, dir)
	}
	if err != nil {
		return "", err
	}
	packages, err := filepath.Glob(filepath.Join(dir, "*.deb"))
	if err != nil || len(packages) != 1 {
		return "", fmt.Errorf("want one downloaded package, got %v: %w", packages, err)
	}
	return unpackKernel(ctx, packages[0], cache)
}

// download fetches the latest kernel package into dir.
func download(ctx context.Context, dir string) error {
	depends, err := runCommand(ctx, dir, "apt-cache", "depends", "--important", metaPackage)
	if err != nil {
		return err
	}
	_, name, ok := strings.Cut(depends, "Depends: linux-image-")
	if !ok {
		return fmt.Errorf("no kernel among the dependencies of %s: %q", metaPackage, depends)
	}
	name, _, _ = strings.Cut(name, "\n")
	_, err = runCommand(ctx, dir, "apt-get", "download", "-qq", "linux-image-"+strings.TrimSpace(name))
	return err
}

// unpackKernel extracts the kernel image from deb into cache.
func unpackKernel(ctx context.Context, deb, cache string) (file string, err error) {
	cmd := exec.CommandContext(ctx, "dpkg-deb", "--fsys-tarfile", deb)
	out, err := cmd.StdoutPipe()
	if err != nil {
		return "", err
	}
	if err := cmd.Start(); err != nil {
		return "", err
	}
	defer func() {
		_, _ = io.Copy(io.Discard, out)
		err = errors.Join(err, cmd.Wait())
	}()
	files := tar.NewReader(out)
	for {
		h, err := files.Next()
		if err != nil {
			return "", fmt.Errorf("find kernel in %s: %w", deb, err)
		}
		if !strings.HasPrefix(strings.TrimPrefix(h.Name, "./"), "boot/vmlinuz-") {
			continue
		}
		raw, err := io.ReadAll(files)
		if err != nil {
			return "", err
		}
		// Write atomically, because concurrent test runs share the cache.
		file := filepath.Join(cache, filepath.Base(h.Name))
		return file, fsutil.WriteFile(file, raw, 0o644)
	}
}

func runCommand(ctx context.Context, dir, name string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = dir
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", cmd, err, strings.TrimSpace(stderr.String()))
	}
	return string(out), nil
}
