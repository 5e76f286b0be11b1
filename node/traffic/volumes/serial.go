//go:build linux

package volumes

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"

	"trivet/internal/runtime/panics"
)

const (
	// lengthSize is the size of the length that precedes an SFTP packet.
	lengthSize = 4
	// maxRequest fits a request with two paths of PATH_MAX bytes. Only writes are larger.
	maxRequest = 9 << 10
)

var errLongRequest = errors.New("SFTP request is too long")

// A serialConn gives the SFTP library a request only after it has answered the previous
// one. The library would queue requests without limit behind a slow one, and it can
// crash on a read that guesses the handle of an open in progress.
type serialConn struct {
	io.ReadWriteCloser
	ctx context.Context
	// busy holds a value from a request until its response.
	busy chan struct{}

	buf    [lengthSize + maxRequest]byte
	unread []byte // of the current request
	unsent int    // bytes of the current response
}

// newSerialConn wraps conn. The end of ctx interrupts a Read that waits for a response.
func newSerialConn(ctx context.Context, conn io.ReadWriteCloser) *serialConn {
	return &serialConn{ReadWriteCloser: conn, ctx: ctx, busy: make(chan struct{}, 1)}
}

func (c *serialConn) Read(p []byte) (n int, err error) {
	defer panics.RecoverTo(&err)
	if len(c.unread) == 0 {
		c.unread, err = c.awaitRequest()
		if err != nil {
			return 0, err
		}
	}
	n = copy(p, c.unread)
	c.unread = c.unread[n:]
	return n, nil
}

func (c *serialConn) awaitRequest() ([]byte, error) {
	if _, err := io.ReadFull(c.ReadWriteCloser, c.buf[:lengthSize]); err != nil {
		return nil, err
	}
	length := binary.BigEndian.Uint32(c.buf[:])
	if length > maxRequest {
		return nil, errLongRequest
	}
	request := c.buf[:lengthSize+length]
	if _, err := io.ReadFull(c.ReadWriteCloser, request[lengthSize:]); err != nil {
		return nil, err
	}
	select {
	case c.busy <- struct{}{}:
		return request, nil
	case <-c.ctx.Done():
		return nil, net.ErrClosed
	}
}

// Write sends part of a response. The first part includes the length.
func (c *serialConn) Write(p []byte) (_ int, err error) {
	defer panics.Recover(func(panicked error) { err = errors.Join(panicked, c.Close()) })
	if c.unsent == 0 {
		c.unsent = lengthSize + int(binary.BigEndian.Uint32(p))
	}
	n, err := c.ReadWriteCloser.Write(p)
	c.unsent -= n
	if c.unsent == 0 || err != nil {
		c.unsent = 0
		<-c.busy
	}
	return n, err
}
