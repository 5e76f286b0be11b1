package steal

import (
	"errors"
	"fmt"
	"net"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// FileCount is the number of descriptors in Files.
const FileCount = 6

// Files holds the descriptors from which another process builds a Backend. They are
// close-on-exec. The sockets must stay nonblocking, because that flag is shared
// between processes.
type Files struct {
	Namespace, Listener, Datagrams, Ports, Beat, Stats *os.File
}

// List returns the descriptors in their fixed order.
func (f Files) List() []*os.File {
	return []*os.File{f.Namespace, f.Listener, f.Datagrams, f.Ports, f.Beat, f.Stats}
}

// FilesFrom is the inverse of Files.List.
func FilesFrom(list []*os.File) (Files, error) {
	if len(list) != FileCount {
		return Files{}, fmt.Errorf("sk_lookup backend needs %d descriptors, got %d", FileCount, len(list))
	}
	return Files{
		Namespace: list[0], Listener: list[1], Datagrams: list[2], Ports: list[3], Beat: list[4], Stats: list[5],
	}, nil
}

// Close closes the descriptors that are set.
func (f Files) Close() error { return CloseFiles(f.List()) }

// HandoverCount is the number of descriptors in Handover.
const HandoverCount = FileCount + 1

// Handover holds all descriptors of an Attachment, for an exec of the supervisor.
// Link keeps the program attached, so it must not reach any other process.
type Handover struct {
	Files
	Link *os.File
}

// List returns the descriptors in their fixed order, those of Files first.
func (h Handover) List() []*os.File { return append(h.Files.List(), h.Link) }

// HandoverFrom is the inverse of Handover.List.
func HandoverFrom(list []*os.File) (Handover, error) {
	if len(list) != HandoverCount {
		return Handover{}, fmt.Errorf("sk_lookup backend needs %d descriptors, got %d", HandoverCount, len(list))
	}
	files, err := FilesFrom(list[:FileCount])
	return Handover{Files: files, Link: list[FileCount]}, err
}

// Close closes the descriptors that are set.
func (h Handover) Close() error { return CloseFiles(h.List()) }

func CloseFiles(list []*os.File) error {
	var errs []error
	for _, f := range list {
		if f != nil {
			errs = append(errs, f.Close())
		}
	}
	return errors.Join(errs...)
}

// dup duplicates c's descriptor. The File methods of package net are unsuitable:
// calling Fd on their result makes the socket blocking in all processes.
func dup(c syscall.Conn) (int, error) {
	rc, err := c.SyscallConn()
	if err != nil {
		return -1, err
	}
	var n int
	var dupErr error
	if err := rc.Control(func(fd uintptr) {
		n, dupErr = unix.FcntlInt(fd, unix.F_DUPFD_CLOEXEC, 0)
	}); err != nil {
		return -1, err
	}
	return n, dupErr
}

// DupSocket returns a duplicate of c that stays nonblocking.
func DupSocket(c syscall.Conn, name string) (*os.File, error) {
	fd, err := dup(c)
	if err != nil {
		return nil, fmt.Errorf("duplicate %s: %w", name, err)
	}
	return os.NewFile(uintptr(fd), name), nil
}

// DupListener is DupSocket for a backend's listener.
func DupListener(ln *net.TCPListener) (*os.File, error) { return DupSocket(ln, "steal listener") }

// DupFD returns a close-on-exec duplicate of fd.
func DupFD(fd int, name string) (*os.File, error) {
	n, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("duplicate %s: %w", name, err)
	}
	return os.NewFile(uintptr(n), name), nil
}

// ReleaseFD closes f and returns a raw duplicate of its descriptor.
func ReleaseFD(f *os.File) (int, error) {
	if f == nil {
		return -1, errors.New("descriptor is missing")
	}
	defer f.Close()
	return dup(f)
}

// AdoptListener returns the TCP listener that f refers to, and closes f.
func AdoptListener(f *os.File) (*net.TCPListener, error) {
	if f == nil {
		return nil, errors.New("descriptor is missing")
	}
	defer f.Close()
	ln, err := net.FileListener(f)
	if err != nil {
		return nil, err
	}
	tcp, ok := ln.(*net.TCPListener)
	if !ok {
		ln.Close()
		return nil, fmt.Errorf("got a %s listener, want TCP", ln.Addr().Network())
	}
	return tcp, nil
}
