//go:build linux

package symbols

import (
	"bytes"
	"cmp"
	"debug/elf"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"

	"golang.org/x/sys/unix"
)

var errUserFileSystem = errors.New("files on FUSE and on unknown file systems are not read")

// openMapped opens a mapped ELF file of the process in dir. It uses no path that the
// process can influence, so it also finds deleted files and files in containers.
func openMapped(dir string, start, end uint64) (*os.File, error) {
	// With O_PATH, the call reaches neither a device driver nor a file server.
	handle, err := unix.Open(fmt.Sprintf("%s/map_files/%x-%x", dir, start, end), unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("open %s/map_files: %w", dir, err)
	}
	defer unix.Close(handle)
	return reopenELF(dir, handle)
}

// statHandle returns the type and the mount of a file without asking a file server.
func statHandle(handle int) (*unix.Statx_t, error) {
	stat := new(unix.Statx_t)
	return stat, unix.Statx(handle, "", unix.AT_EMPTY_PATH|unix.AT_STATX_DONT_SYNC, unix.STATX_TYPE|unix.STATX_MNT_ID, stat)
}

// reopenELF opens an O_PATH descriptor for reading if that cannot block and it is an ELF file.
func reopenELF(dir string, handle int) (*os.File, error) {
	stat, err := statHandle(handle)
	if err != nil {
		return nil, err
	}
	if stat.Mode&unix.S_IFMT != unix.S_IFREG {
		return nil, ErrNotELF
	}
	if err := checkFileSystem(dir, stat); err != nil {
		return nil, err
	}
	// O_NONBLOCK fails instead of waiting for the holder of a lease.
	fd, err := unix.Open(fmt.Sprintf("/proc/self/fd/%d", handle), unix.O_RDONLY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	_ = unix.SetNonblock(fd, false) // a failure would only put the file in the runtime's poller
	f := os.NewFile(uintptr(fd), "mapped file")
	// A worker must not get at the databases and shared memory of other processes.
	magic := make([]byte, len(elf.ELFMAG))
	_, err = f.ReadAt(magic, 0)
	if string(magic) != elf.ELFMAG {
		f.Close()
		if err == nil || errors.Is(err, io.EOF) {
			err = ErrNotELF
		}
		return nil, err
	}
	return f, nil
}

// checkFileSystem refuses a file that a FUSE server may be behind. A timeout is not
// enough for such files: a process that waits for such a server, even in close, cannot be
// killed.
func checkFileSystem(dir string, stat *unix.Statx_t) error {
	if stat.Dev_major != 0 || unix.Mkdev(0, stat.Dev_minor) == memfdDevice() {
		return nil // only administrators can mount block devices
	}
	kind, err := findMountType(dir, stat.Mnt_id)
	if strings.HasPrefix(kind, "fuse") {
		return errUserFileSystem
	}
	return err
}

// findMountType returns the file system type of a mount of the process in dir.
func findMountType(dir string, id uint64) (kind string, err error) {
	prefix := fmt.Appendf(nil, "%d ", id)
	// After chroot, a process no longer lists the mount that it is on.
	for _, process := range []string{dir, "/proc/1", "/proc/self"} {
		err = cmp.Or(err, scanList(process+"/mountinfo", func(line []byte) bool {
			// 36 35 0:52 / /mnt rw shared:1 - overlay overlay rw
			if bytes.HasPrefix(line, prefix) {
				_, after, _ := strings.Cut(string(line), " - ")
				kind, _, _ = strings.Cut(after, " ")
			}
			return kind == ""
		}))
		if kind != "" {
			return kind, nil
		}
	}
	if errors.Is(err, unix.EINVAL) { // a zombie has no mounts
		err = ErrGone
	}
	return "", cmp.Or(err, errUserFileSystem)
}

// memfdDevice returns the device of files in memory, which no process lists as a mount.
var memfdDevice = sync.OnceValue(func() uint64 {
	var stat unix.Stat_t
	if fd, err := unix.MemfdCreate("probe", unix.MFD_CLOEXEC); err == nil {
		_ = unix.Fstat(fd, &stat) // device 0 matches no file
		unix.Close(fd)
	}
	return stat.Dev
})
