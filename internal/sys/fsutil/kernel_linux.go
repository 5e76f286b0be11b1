package fsutil

import (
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
