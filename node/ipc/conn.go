//go:build linux

package ipc

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"

	"golang.org/x/sys/unix"

	"trivet/internal/runtime/bughook"
	"trivet/internal/sys/sockutil"
)

const (
	// maxPacket is the message size limit in bytes, below the kernel's default.
	maxPacket = 128 << 10
	// MaxFiles limits the descriptors per message. The kernel's SCM_MAX_FD is 253.
	MaxFiles = 128
)

// conn sends and receives messages with descriptors.
type conn struct {
	c *net.UnixConn

	sendMu sync.Mutex

	buf []byte // used only by the receiving goroutine
}

// Pair returns a Server and the socket for a child to inherit. The caller closes
// the file once the child has started.
func Pair() (*Server, *os.File, error) {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_SEQPACKET|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, nil, fmt.Errorf("create IPC socket pair: %w", err)
	}
	peerFile := os.NewFile(uintptr(fds[1]), "supervisor socket")
	c, err := newConn(os.NewFile(uintptr(fds[0]), "child socket"))
	if err != nil {
		peerFile.Close()
		return nil, nil, err
	}
	return &Server{conn: c}, peerFile, nil
}

// newConn wraps a duplicate of f and always closes f.
func newConn(f *os.File) (*conn, error) {
	defer f.Close()
	nc, err := net.FileConn(f)
	if err != nil {
		return nil, fmt.Errorf("open IPC socket: %w", err)
	}
	uc, ok := nc.(*net.UnixConn)
	if !ok {
		nc.Close()
		return nil, fmt.Errorf("open IPC socket: got %T, want a Unix socket", nc)
	}
	return wrapConn(uc), nil
}

func wrapConn(c *net.UnixConn) *conn {
	return &conn{c: c, buf: make([]byte, maxPacket+1)}
}

// write sends m with files, which it does not close.
func (c *conn) write(m *message, files []*os.File) error {
	bughook.MayBlock()
	data, err := json.Marshal(m)
	if err != nil {
		return fmt.Errorf("send %s: %w", m.Kind, err)
	}
	if len(data) > maxPacket || len(files) > MaxFiles {
		return fmt.Errorf("send %s: %d bytes and %d descriptors exceed the limits of %d and %d",
			m.Kind, len(data), len(files), maxPacket, MaxFiles)
	}
	fds := make([]int, len(files))
	for i, f := range files {
		// The caller keeps f open.
		if err := sockutil.WithFD(f, func(fd int) error { fds[i] = fd; return nil }); err != nil {
			return fmt.Errorf("send %s: %w", m.Kind, err)
		}
	}
	c.sendMu.Lock()
	defer c.sendMu.Unlock()
	if err := sockutil.WriteFDs(c.c, data, fds...); err != nil {
		return fmt.Errorf("send %s: %w", m.Kind, err)
	}
	return nil
}

// read returns the next message and its files, which the caller must close. It
// returns io.EOF once the peer has closed.
func (c *conn) read() (*message, []*os.File, error) {
	n, fds, err := sockutil.ReadFDs(c.c, c.buf, MaxFiles)
	if errors.Is(err, io.EOF) {
		return nil, nil, io.EOF
	}
	var files []*os.File
	for _, fd := range fds {
		files = append(files, os.NewFile(uintptr(fd), "received descriptor"))
	}
	m := &message{}
	if err == nil {
		err = json.Unmarshal(c.buf[:n], m)
	}
	if err != nil {
		sockutil.CloseFiles(files)
		return nil, nil, fmt.Errorf("receive IPC message: %w", err)
	}
	return m, files, nil
}

func (c *conn) close() error { return c.c.Close() }
