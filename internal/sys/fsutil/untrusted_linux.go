package fsutil

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"
)

// directAlignment is the alignment, in bytes, that direct I/O needs on common disks.
const directAlignment = 4096

// An UntrustedFile is a container's file or directory, open for reading.
//
// Reads bypass the page cache if the file system allows it. Linux charges a cached page to its
// first reader, and the container could lock any number of them there.
type UntrustedFile struct {
	file   *os.File
	direct bool
}

// OpenUntrusted opens a container's file. Unlike [os.Open], it does not add the file to the
// runtime's poller, for which a FUSE daemon could make the whole process wait. Errors are of type
// [os.PathError].
func OpenUntrusted(path string) (*UntrustedFile, error) {
	for {
		// Without O_NONBLOCK, a lease that the container holds would block the call.
		fd, err := unix.Open(path, unix.O_RDONLY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if err != nil {
			return nil, &os.PathError{Op: "open", Path: path, Err: err}
		}
		direct := enableDirect(fd)
		_ = unix.SetNonblock(fd, false) // NewFile would poll it; cannot fail for an open file
		return &UntrustedFile{file: os.NewFile(uintptr(fd), path), direct: direct}, nil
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
func (f *UntrustedFile) ReadAt(p []byte, offset int64) (int, error) {
	if !f.direct || offset < 0 {
		return f.file.ReadAt(p, offset)
	}
	skip := int(offset % directAlignment)
	blocks := (skip + len(p) + directAlignment - 1) / directAlignment
	buf := alignedBuffer(blocks * directAlignment)
	filled, err := f.file.ReadAt(buf, offset-int64(skip))
	if filled%directAlignment != 0 {
		// Only the last block is short. A file system may refuse the unaligned read that follows it.
		err = io.EOF
	}
	n := copy(p, buf[min(skip, filled):filled])
	if n == len(p) {
		return n, nil
	}
	return n, err
}

// ReadDir is like [os.File.ReadDir].
func (f *UntrustedFile) ReadDir(n int) ([]fs.DirEntry, error) { return f.file.ReadDir(n) }

// Close closes the file.
func (f *UntrustedFile) Close() error { return f.file.Close() }
