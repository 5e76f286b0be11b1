// Package tlsbatch sends all TLS records of one write with one system call.
//
// crypto/tls makes a system call for each record of 16 KiB, and each call can wake the receiver.
// Those calls cost a bulk transfer more CPU time than its encryption does.
package tlsbatch

import (
	"crypto/tls"
	"net"
	"sync"
	"sync/atomic"
)

// WriteBufferBytes is the write buffer for a gRPC connection that carries tunnels, and so the size of
// a batch. gRPC holds it only while it writes.
const WriteBufferBytes = 128 << 10

var buffers = sync.Pool{New: func() any { return new([]byte) }}

// A Socket is the connection below TLS. It passes all writes on unless TLS is wrapped by [Wrap].
type Socket struct {
	net.Conn
	// expected is the number of bytes that the current write will at least still produce.
	expected atomic.Int64
	// batch holds the records so far, and is nil between writes. crypto/tls serializes its calls to Write.
	batch *[]byte
}

// Write implements net.Conn. The last record sends the batch, so a full socket still blocks
// inside crypto/tls, where a deadline or Close can interrupt it.
func (s *Socket) Write(record []byte) (int, error) {
	isLast := s.expected.Add(-int64(len(record))) <= 0
	if isLast && s.batch == nil {
		return s.Conn.Write(record)
	}
	if s.batch == nil {
		s.batch = buffers.Get().(*[]byte)
	}
	*s.batch = append(*s.batch, record...)
	if !isLast {
		return len(record), nil
	}
	_, err := s.Conn.Write(*s.batch)
	*s.batch = (*s.batch)[:0]
	buffers.Put(s.batch)
	s.batch = nil
	if err != nil {
		return 0, err
	}
	return len(record), nil
}

// NetConn returns the wrapped connection.
func (s *Socket) NetConn() net.Conn { return s.Conn }

// Wrap returns c with batched writes, which must not be concurrent. It returns c itself unless c runs over a [Socket].
func Wrap(c *tls.Conn) net.Conn {
	if socket, ok := c.NetConn().(*Socket); ok {
		return batchedConn{c, socket}
	}
	return c
}

type batchedConn struct {
	*tls.Conn
	socket *Socket
}

func (c batchedConn) Write(p []byte) (int, error) {
	// Records are longer than their content, so they always reach this number.
	c.socket.expected.Store(int64(len(p)))
	return c.Conn.Write(p)
}
