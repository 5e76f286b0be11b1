//go:build linux

// Package cgroup opens, creates, limits and freezes cgroups and lists container processes.
// It uses private mounts or those of the container runtime, so it does not depend on the
// caller's /sys/fs/cgroup. It also works on hybrid hosts.
//
// The package requires CAP_SYS_ADMIN.
package cgroup

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// RootID is the ID of the root cgroup.
const RootID = 1

// kernfsHandle is FILEID_KERNFS from linux/exportfs.h, the type of file handle that
// holds a cgroup ID.
const kernfsHandle = 0xfe

// Root opens the root of this process's cgroup namespace in the version 2 hierarchy. The
// caller closes it.
func Root() (*os.File, error) { return mount("cgroup2", keepOptions) }

// keepOptions gives a new mount the options of the hierarchy, such as nsdelegate. A mount
// in the initial cgroup namespace sets them for the whole machine.
func keepOptions(fs int) error {
	mounts, err := os.ReadFile("/proc/self/mountinfo")
	if err != nil {
		return err
	}
	// The line ends with the type, the source and the options.
	_, rest, _ := strings.Cut(string(mounts), " - cgroup2 ")
	line, _, _ := strings.Cut(rest, "\n")
	_, options, _ := strings.Cut(line, " ")
	for option := range strings.SplitSeq(options, ",") {
		if slices.Contains([]string{"", "ro", "rw", "seclabel"}, option) {
			continue // not an option of the hierarchy
		}
		if err := unix.FsconfigSetFlag(fs, option); err != nil {
			return fmt.Errorf("option %s: %w", option, err)
		}
	}
	return nil
}

// mount opens the root of a hierarchy.
func mount(kind string, configure func(fs int) error) (*os.File, error) {
	fail := func(err error) (*os.File, error) { return nil, fmt.Errorf("mount cgroup filesystem: %w", err) }
	fs, err := unix.Fsopen(kind, unix.FSOPEN_CLOEXEC)
	if err != nil {
		return fail(err)
	}
	defer unix.Close(fs)
	if err := configure(fs); err != nil {
		return fail(err)
	}
	if err := unix.FsconfigCreate(fs); err != nil {
		return fail(err)
	}
	mount, err := unix.Fsmount(fs, unix.FSMOUNT_CLOEXEC, 0)
	if err != nil {
		return fail(err)
	}
	defer unix.Close(mount)
	// Fsmount returns an O_PATH descriptor, which OpenByHandleAt rejects.
	root, err := unix.Openat(mount, ".", unix.O_RDONLY|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return fail(err)
	}
	return os.NewFile(uintptr(root), "cgroups"), nil
}

// Open opens a cgroup by its id. The caller closes it.
func Open(id uint64) (*os.File, error) {
	root, err := Root()
	if err != nil {
		return nil, err
	}
	defer root.Close()
	handle := unix.NewFileHandle(kernfsHandle, binary.NativeEndian.AppendUint64(nil, id))
	fd, err := unix.OpenByHandleAt(int(root.Fd()), handle, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("open cgroup %d: %w", id, err)
	}
	return os.NewFile(uintptr(fd), fmt.Sprintf("cgroup %d", id)), nil
}

// Make opens the named child of the root cgroup, creating it if necessary. The
// caller must close it, and Remove it once it is empty.
func Make(name string) (*os.File, error) {
	root, err := Root()
	if err != nil {
		return nil, err
	}
	defer root.Close()
	if err := unix.Mkdirat(int(root.Fd()), name, 0o755); err != nil && !errors.Is(err, unix.EEXIST) {
		return nil, fmt.Errorf("create cgroup %s: %w", name, err)
	}
	fd, err := unix.Openat(int(root.Fd()), name, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("open cgroup %s: %w", name, err)
	}
	return os.NewFile(uintptr(fd), name), nil
}

// Remove deletes the named cgroup if it exists.
func Remove(name string) error {
	root, err := Root()
	if err != nil {
		return err
	}
	defer root.Close()
	if err := unix.Unlinkat(int(root.Fd()), name, unix.AT_REMOVEDIR); err != nil && !errors.Is(err, unix.ENOENT) {
		return fmt.Errorf("remove cgroup %s: %w", name, err)
	}
	return nil
}

// Join moves this process into a cgroup. Existing sockets stay in the old one.
func Join(dir *os.File) error {
	fd, err := unix.Openat(int(dir.Fd()), "cgroup.procs", unix.O_WRONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("join cgroup %s: %w", dir.Name(), err)
	}
	defer unix.Close(fd)
	if _, err := unix.Write(fd, strconv.AppendInt(nil, int64(os.Getpid()), 10)); err != nil {
		return fmt.Errorf("join cgroup %s: %w", dir.Name(), err)
	}
	return nil
}
