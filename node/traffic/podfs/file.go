//go:build linux

package podfs

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"strconv"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	// directAlignment is the alignment, in bytes, that direct I/O needs on common disks.
	directAlignment = 4096
	// maxRead and listSize are the bytes of one read from a file and from a directory.
	maxRead, listSize = 64 << 10, 8 << 10
)

// A File is a pod's file or directory, open for reading. It is not safe for concurrent use.
//
// Reads bypass the page cache if the file system allows it, and otherwise go through the helper.
// So do listings, which create inodes on some file systems. Unlike an [os.File], a File is not in
// the runtime's poller, for which a FUSE daemon could make the whole process wait.
type File struct {
	fd     int
	direct bool
	helper caller
	// entries holds the records of getdents64(2) that ReadDir has yet to return.
	entries []byte
}

// Reopen opens the file behind the O_PATH descriptor ref, which belongs to a pod of the namespace.
// ctx is as for [Resolver.For]. The caller must close the File.
func (r *Resolver) Reopen(ctx context.Context, namespace string, ref int) (*File, error) {
	for {
		// Without O_NONBLOCK, a lease that the pod holds would block the call.
		fd, err := unix.Open("/proc/self/fd/"+strconv.Itoa(ref), unix.O_RDONLY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if err != nil {
			return nil, err
		}
		return &File{fd: fd, direct: enableDirect(fd), helper: r.callerFor(ctx, namespace)}, nil
	}
}

// enableDirect sets O_DIRECT on fd if that works, and reports whether it did.
func enableDirect(fd int) bool {
	if _, err := unix.FcntlInt(uintptr(fd), unix.F_SETFL, unix.O_DIRECT); err != nil {
		return false
	}
	// An overlay accepts the flag without asking the file system below it.
	if _, err := unix.Pread(fd, alignedBuffer(directAlignment), 0); errors.Is(err, unix.EINVAL) {
		_, _ = unix.FcntlInt(uintptr(fd), unix.F_SETFL, 0) // if this fails, so will reads
		return false
	}
	return true
}

func alignedBuffer(size int) []byte {
	buf := make([]byte, size+directAlignment)
	skip := -uintptr(unsafe.Pointer(&buf[0])) % directAlignment
	return buf[skip:][:size]
}

// ReadAt implements [io.ReaderAt].
func (f *File) ReadAt(p []byte, offset int64) (n int, err error) {
	if offset < 0 {
		return 0, unix.EINVAL
	}
	for n < len(p) {
		data, err := f.readSome(offset+int64(n), min(len(p)-n, maxRead))
		if err != nil {
			return n, err
		}
		if len(data) == 0 {
			return n, io.EOF
		}
		n += copy(p[n:], data)
	}
	return n, nil
}

// readSome returns about size bytes at offset, or none at the end of the file.
func (f *File) readSome(offset int64, size int) ([]byte, error) {
	if !f.direct {
		res, err := f.helper(request{Op: opRead, Arg: uint64(offset), Size: uint32(size)}, f.fd, "")
		return res.data, err
	}
	skip := int(offset % directAlignment)
	blocks := (skip + size + directAlignment - 1) / directAlignment
	buf := alignedBuffer(blocks * directAlignment)
	n, err := ignoringEINTR(func() (int, error) { return unix.Pread(f.fd, buf, offset-int64(skip)) })
	if err != nil {
		return nil, err
	}
	return buf[min(skip, n):n], nil
}

// An Entry is a name in a directory.
type Entry struct {
	Name string
	// MayBeLink is set for a symbolic link, and if the file system does not tell.
	MayBeLink bool
}

// ReadDir returns up to n further entries, without "." and "..". After the last it returns [io.EOF].
func (f *File) ReadDir(n int) (entries []Entry, err error) {
	const lengthOffset, typeOffset, nameOffset = 16, 18, 19 // in struct linux_dirent64
	for len(entries) == 0 {
		if len(f.entries) == 0 {
			res, err := f.helper(request{Op: opList, Size: listSize}, f.fd, "")
			if err != nil {
				return nil, err
			}
			if len(res.data) == 0 {
				return nil, io.EOF
			}
			f.entries = res.data
		}
		for len(f.entries) > 0 && len(entries) < n {
			record := f.entries[:binary.NativeEndian.Uint16(f.entries[lengthOffset:])]
			f.entries = f.entries[len(record):]
			name, _, _ := bytes.Cut(record[nameOffset:], []byte{0})
			kind := record[typeOffset]
			if string(name) != "." && string(name) != ".." {
				entries = append(entries, Entry{string(name), kind == unix.DT_LNK || kind == unix.DT_UNKNOWN})
			}
		}
	}
	return entries, nil
}

// Close closes the file. Later calls of any method fail.
func (f *File) Close() error {
	fd := f.fd
	f.fd = -1
	return unix.Close(fd)
}

func ignoringEINTR(call func() (int, error)) (int, error) {
	for {
		if n, err := call(); !errors.Is(err, unix.EINTR) {
			return n, err
		}
	}
}
