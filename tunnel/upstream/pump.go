package upstream

import (
	"errors"
	"io"
	"net"
	"os"
	"slices"

	"google.golang.org/grpc/mem"

	"trivet/internal/runtime/progress"
	"trivet/internal/sys/sockutil"
)

// partsHint is enough buffers for a largeRead message split into 16 KiB HTTP/2
// frames, with room to spare.
const partsHint = 8

var errAfterCloseSend = errors.New("data after closeSend")

// awaiter is a connection that can block until it is readable, so that idle
// connections hold no buffer.
type awaiter interface{ Await() error }

// connToStream copies from the local connection to the stream, one frame at a time.
func (e *endpoint) connToStream() outcome {
	pool := smallBuffers
	if e.opts.Datagram {
		pool = largeBuffers // a small buffer would truncate datagrams
	}
	var m message
	waiter, _ := e.conn.(awaiter)
	for {
		if waiter != nil {
			_ = waiter.Await() // Read returns the same error
		}
		b := pool.Get(0)
		n, err := e.conn.Read((*b)[1:])
		emptyDatagram := n == 0 && e.opts.Datagram && err == nil
		if n > 0 || emptyDatagram {
			m.setNormal(e.pack(b, n, pool))
			if serr := e.port.send(&m); serr != nil {
				return outcome{EndStream, serr}
			}
			e.opts.Counters.Out.Add(uint64(n))
			pool = e.nextPool(pool, n)
		} else {
			pool.Put(b)
		}
		if err := e.guard.ReadError(e.conn, err); err != nil {
			return e.handleReadError(err)
		}
	}
}

// pack returns the payload for the n bytes that were read into b, behind the room for their code.
func (e *endpoint) pack(b *[]byte, n int, pool *bufferPool) mem.Buffer {
	defer progress.Watch().End()
	e.idle.touch()
	(*b)[0] = byte(CodeNormal)
	*b = (*b)[:1+n]
	return mem.NewBuffer(b, pool)
}

// handleReadError ends connToStream. It half-closes the stream if the connection has no more to say.
func (e *endpoint) handleReadError(err error) outcome {
	isEnd := errors.Is(err, io.EOF) || (e.lingering.Load() && errors.Is(err, os.ErrDeadlineExceeded))
	if !isEnd {
		return outcome{EndLocal, err}
	}
	if err := e.port.closeSend(); err != nil {
		return outcome{EndStream, err}
	}
	return clean
}

// nextPool chooses the buffer size to use after a read of n bytes.
func (e *endpoint) nextPool(p *bufferPool, n int) *bufferPool {
	switch {
	case e.opts.Datagram:
		return p
	case n == p.size-1: // the read has filled all but the byte for the code
		return bulkBuffers
	case n <= smallRead:
		return smallBuffers
	}
	return p
}

// streamToConn copies from the stream to the local connection. After a failed
// write it discards data, so that a peer that is still sending gets to read.
func (e *endpoint) streamToConn() outcome {
	var (
		m      message
		closed bool
		parts  [partsHint][]byte
	)
	defer m.release()
	for {
		m.release()
		if err := e.port.recv(&m); err != nil {
			return e.handleRecvError(err, closed)
		}
		e.idle.touch()
		if m.payloadLen() == 0 {
			return outcome{EndMalformed, ErrEmptyPayload}
		}
		switch code := m.code(); {
		case code == CodeNormal && closed:
			return outcome{EndMalformed, errAfterCloseSend}
		case code == CodeNormal:
			_, err := e.guard.Write(func() (int, error) { return 0, e.write(m.appendBody(parts[:0])) })
			if err != nil && e.opts.Datagram {
				return outcome{EndLocal, err}
			}
			e.reportWriteError(err)
		case code == CodeCloseSend:
			// An opener keeps reading until the server ends the stream.
			e.closeWrite()
			if e.side == Server {
				return clean
			}
			closed = true
		case code == CodeDisconnect:
			return outcome{end: EndDisconnected}
		case code == CodeDialReject:
			return outcome{end: EndRejected}
		default:
			// KeepAlive has reset the idle timer. Newer peers may send unknown codes.
		}
	}
}

// handleRecvError ends streamToConn. closed reports whether CodeCloseSend has already closed the write side.
func (e *endpoint) handleRecvError(err error, closed bool) outcome {
	if !errors.Is(err, io.EOF) {
		return outcome{EndStream, err}
	}
	if !closed {
		e.closeWrite()
	}
	return clean
}

// write writes one body to the local connection.
func (e *endpoint) write(parts [][]byte) error {
	var (
		n   int64
		err error
	)
	switch {
	case e.opts.Datagram:
		var k int
		k, err = e.conn.Write(joinParts(parts))
		n = int64(k)
		if errors.Is(err, sockutil.ErrMessageTooLong) {
			// Like a network, drop the datagram but keep the flow open.
			return nil
		}
	case len(parts) == 0:
	case len(parts) == 1:
		var k int
		k, err = e.conn.Write(parts[0])
		n = int64(k)
	default:
		bufs := net.Buffers(parts)
		n, err = bufs.WriteTo(e.conn)
	}
	e.opts.Counters.In.Add(uint64(n))
	e.idle.touch()
	return err
}

// joinParts concatenates parts, without copying if there is only one.
func joinParts(parts [][]byte) []byte {
	if len(parts) == 1 {
		return parts[0]
	}
	return slices.Concat(parts...)
}

// closeWrite propagates the peer's half-close to the application.
func (e *endpoint) closeWrite() {
	if c, ok := e.conn.(closeWriter); ok && !e.opts.Datagram {
		e.reportWriteError(c.CloseWrite())
	}
}

// reportWriteError passes the first non-nil err to run.
func (e *endpoint) reportWriteError(err error) {
	if err != nil && !e.writeFailed {
		e.writeFailed = true
		e.ended <- endpointEnd{outcome: outcome{EndLocal, err}, discarding: true}
	}
}

// closeWriter is a connection that supports half-close.
type closeWriter interface{ CloseWrite() error }
