package fsutil

import (
	"errors"
	"os"
	"slices"

	"golang.org/x/sys/unix"
)

var kernelFileSystems = []uint32{
	unix.PROC_SUPER_MAGIC, unix.SYSFS_MAGIC, unix.DEBUGFS_MAGIC, unix.TRACEFS_MAGIC, unix.SECURITYFS_MAGIC,
	unix.CGROUP_SUPER_MAGIC, unix.CGROUP2_SUPER_MAGIC, unix.BPF_FS_MAGIC, unix.NSFS_MAGIC, unix.DEVPTS_SUPER_MAGIC,
	unix.EFIVARFS_MAGIC, unix.PSTOREFS_MAGIC, unix.SELINUX_MAGIC, unix.BINFMTFS_MAGIC,
}

// IsKernelFileSystem reports whether fs is a file system like /proc, whose regular files
// reveal processes, block or have side effects. They must not be opened for a container.
func IsKernelFileSystem(fs *unix.Statfs_t) bool {
	return slices.Contains(kernelFileSystems, uint32(fs.Type))
}

// OpenUntrusted opens a container's file for reading. Unlike [os.Open], it does not add the file to
// the runtime's poller, for which a FUSE daemon could make the whole process wait.
func OpenUntrusted(path string) (*os.File, error) {
	for {
		// Without O_NONBLOCK, a lease that the container holds would block the call.
		fd, err := unix.Open(path, unix.O_RDONLY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if err != nil {
			return nil, &os.PathError{Op: "open", Path: path, Err: err}
		}
		_ = unix.SetNonblock(fd, false) // NewFile would poll it; cannot fail for an open file
		return os.NewFile(uintptr(fd), path), nil
	}
}
