//go:build linux

package netns

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/fsutil"
)

// NamesDir is where iproute2 looks for namespaces by name.
const NamesDir = "/run/netns"

// Bind mounts the namespace at NamesDir/name, which keeps it alive and makes it
// visible to `ip netns`. It requires CAP_SYS_ADMIN and fails if the name exists.
func (h *Handle) Bind(name string) (path string, err error) {
	path = filepath.Join(NamesDir, name)
	if err := os.MkdirAll(NamesDir, 0o755); err != nil {
		return "", fmt.Errorf("bind network namespace %s: %w", name, err)
	}
	if err := shareNamesDir(); err != nil {
		return "", fmt.Errorf("bind network namespace %s: %w", name, err)
	}
	f, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_RDONLY, 0o444)
	if err != nil {
		return "", fmt.Errorf("bind network namespace %s: %w", name, err)
	}
	if err := f.Close(); err != nil {
		return "", fmt.Errorf("bind network namespace %s: %w", name, err)
	}
	err = h.WithFD(func(fd int) error {
		return unix.Mount(fmt.Sprintf("/proc/self/fd/%d", fd), path, "", unix.MS_BIND, "")
	})
	if err != nil {
		return "", errors.Join(fmt.Errorf("bind network namespace %s: %w", name, err), os.Remove(path))
	}
	return path, nil
}

// Unbind removes a name. The kernel frees the namespace once it is unused.
func Unbind(name string) error {
	path := filepath.Join(NamesDir, name)
	err := unix.Unmount(path, unix.MNT_DETACH)
	if errors.Is(err, unix.EINVAL) {
		err = nil // Bind was interrupted before mounting
	}
	if err := errors.Join(err, os.Remove(path)); err != nil {
		return fmt.Errorf("unbind network namespace %s: %w", name, err)
	}
	return nil
}

// shareNamesDir makes NamesDir a shared mount. Otherwise iproute2 would do so
// later, covering the existing names and making them impossible to remove.
func shareNamesDir() error {
	// iproute2 takes the same lock.
	lock, err := fsutil.Lock(context.Background(), NamesDir)
	if err != nil {
		return err
	}
	defer lock.Close()
	share := func() error { return unix.Mount("none", NamesDir, "none", unix.MS_SHARED|unix.MS_REC, "") }
	err = share()
	if errors.Is(err, unix.EINVAL) { // not a mount point yet
		if err = unix.Mount(NamesDir, NamesDir, "none", unix.MS_BIND|unix.MS_REC, ""); err == nil {
			err = share()
		}
	}
	if err != nil {
		return fmt.Errorf("make %s a shared mount: %w", NamesDir, err)
	}
	return nil
}
