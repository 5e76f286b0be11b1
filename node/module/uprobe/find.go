//go:build linux

package uprobe

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/fsutil"
	"trivet/node/observe/symbols"
)

// Directories in which names without a slash are looked up.
var (
	programDirs = []string{"/usr/local/bin", "/usr/local/sbin", "/usr/bin", "/usr/sbin", "/bin", "/sbin"}
	libraryDirs = []string{
		"/usr/lib/x86_64-linux-gnu", "/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/lib/aarch64-linux-gnu",
		"/usr/lib64", "/lib64", "/usr/lib", "/lib", "/usr/local/lib64", "/usr/local/lib",
	}
)

// hostRoot leads to the root directory of the machine. Tests override it.
var hostRoot = "/proc/1/root"

// maxDirEntries limits the entries read from a library directory, and maxVersions the files that
// are opened.
const maxDirEntries, maxVersions = 20_000, 8 * maxMatches

// ownRoot is the ID under which this process is listed. After a chroot, its root differs
// from that of its namespace.
const ownRoot = "self"

// listNamespaces returns the PIDs in each mount namespace, in ascending order.
func listNamespaces() (map[string][]int, error) {
	entries, err := os.ReadDir("/proc")
	if err != nil {
		return nil, fmt.Errorf("list processes: %w", err)
	}
	members := map[string][]int{ownRoot: {os.Getpid()}}
	for _, e := range entries {
		if pid, err := strconv.Atoi(e.Name()); err == nil {
			if id := namespaceOf(e.Name()); id != "" {
				members[id] = append(members[id], pid)
			}
		}
	}
	for _, pids := range members {
		slices.Sort(pids)
	}
	return members, nil
}

// namespaceOf returns the mount namespace of a process, or "" if it has exited.
func namespaceOf(pid string) string {
	id, _ := os.Readlink("/proc/" + pid + "/ns/mnt")
	return id
}

// splitNames returns the alternatives in a [Probe.Binary].
func splitNames(binary string) []string {
	if path.IsAbs(binary) {
		return []string{binary}
	}
	return strings.Split(binary, ",")
}

func matchesRunning(binary string) bool { return slices.Contains(splitNames(binary), Running) }

// listings holds the versions of a library in directories that were read before.
type listings map[key][]string

// listCandidates returns the paths below root that binary may refer to. It reads only the
// directories that are not in previous, and adds all to current.
func listCandidates(root *os.File, binary string, previous, current listings) (paths []string) {
	if path.IsAbs(binary) {
		return []string{binary}
	}
	for _, name := range splitNames(binary) {
		if name == Running {
			continue
		}
		for _, dir := range programDirs {
			paths = append(paths, path.Join(dir, name))
		}
		for _, dir := range libraryDirs {
			for _, file := range listLibrary(root, dir, name, previous, current) {
				paths = append(paths, path.Join(dir, file))
			}
		}
	}
	return paths
}

func listLibrary(root *os.File, dir, library string, previous, current listings) []string {
	f, err := openBelow(root, dir, unix.O_RDONLY|unix.O_DIRECTORY)
	if err != nil {
		return nil // most of the directories do not exist
	}
	defer f.Close()
	st, err := readStamp(f)
	files, known := previous[key{library, st}]
	if !known {
		names, _ := f.Readdirnames(maxDirEntries) // a partial list is still useful
		for _, name := range names {
			if matchLibrary(name, library) && len(files) < maxVersions {
				files = append(files, name)
			}
		}
	}
	// Time stamps are coarse, so a recent one may not change again with the directory.
	if err == nil && time.Since(time.Unix(st.changed.Sec, 0)) > 2*time.Second {
		current[key{library, st}] = files
	}
	return files
}

// matchLibrary reports whether file is a version of a library, which is named like
// "ssl", "libssl", "libssl.so" or "libssl.so.3".
func matchLibrary(file, library string) bool {
	if strings.HasPrefix(file, "ld-musl-") {
		file = "libc.so"
	}
	if !strings.Contains(library, ".so") {
		library += ".so"
	}
	return strings.HasPrefix(file+".", library+".") || strings.HasPrefix(file+".", "lib"+library+".")
}

// openBelow opens name as if root were the root directory.
func openBelow(root *os.File, name string, flags uint64) (*os.File, error) {
	how := &unix.OpenHow{Flags: flags | unix.O_CLOEXEC, Resolve: unix.RESOLVE_IN_ROOT | unix.RESOLVE_NO_MAGICLINKS}
	fd, err := unix.Openat2(int(root.Fd()), name, how)
	// Resolving ".." fails if anything on the machine is renamed or mounted meanwhile.
	for tries := 0; errors.Is(err, unix.EAGAIN) && tries < 10; tries++ {
		fd, err = unix.Openat2(int(root.Fd()), name, how)
	}
	if errors.Is(err, unix.ENOTDIR) {
		err = fs.ErrNotExist
	}
	if err != nil {
		return nil, err
	}
	return os.NewFile(uintptr(fd), name), nil
}

// openRegular opens a file below root for reading. It checks the type first, because
// opening a FIFO or device can block or have side effects.
func openRegular(root *os.File, name string) (*os.File, error) {
	handle, err := openBelow(root, name, unix.O_PATH)
	if err != nil {
		return nil, err
	}
	defer handle.Close()
	var st unix.Stat_t
	var mount unix.Statfs_t
	if err := errors.Join(unix.Fstat(int(handle.Fd()), &st), unix.Fstatfs(int(handle.Fd()), &mount)); err != nil {
		return nil, err
	}
	switch {
	case st.Mode&unix.S_IFMT != unix.S_IFREG, fsutil.IsKernelFileSystem(&mount):
		return nil, errors.New("not a regular file")
	case mount.Type == unix.FUSE_SUPER_MAGIC:
		return nil, errors.New("file is on a FUSE mount, which could block the kernel's tracing")
	case st.Size == 0: // includes pseudo-files whose reads block
		return nil, symbols.ErrNotELF
	}
	// Without O_NONBLOCK, the open would wait for the holder of a lease.
	return os.OpenFile(descriptorPath(handle), os.O_RDONLY|unix.O_NONBLOCK, 0)
}

// openDebug opens a possible debug file of f, given by [symbols.Binary.DebugPaths].
//
// Its symbols decide where breakpoints go in every process that shares the inode, and anyone can
// copy a build ID. So it never comes from a container, or from a directory that a process chose.
func (f *file) openDebug(name string) (*os.File, error) {
	root := f.hostRoot
	if root == nil {
		if strings.HasPrefix(name, symbols.Origin) {
			return nil, fs.ErrNotExist
		}
		var err error
		if root, err = os.OpenFile(hostRoot, unix.O_PATH, 0); err != nil {
			return nil, err
		}
		defer root.Close()
	}
	debug, err := openRegular(root, strings.Replace(name, symbols.Origin, path.Dir(path.Clean("/"+f.name)), 1))
	if err != nil {
		return nil, err
	}
	// A user of the host can link to another's program.
	var program, st unix.Stat_t
	err = errors.Join(unix.Fstat(int(f.source.Fd()), &program), unix.Fstat(int(debug.Fd()), &st))
	if err != nil || (st.Uid != 0 && st.Uid != program.Uid) {
		debug.Close()
		return nil, fs.ErrPermission
	}
	return debug, nil
}

func descriptorPath(f *os.File) string { return fmt.Sprint("/proc/self/fd/", f.Fd()) }
