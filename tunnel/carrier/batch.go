package carrier

import (
	"net"
	"sync"
	"sync/atomic"

	"trivet/internal/limit"
)

// batchSize is the most ciphertext read or written with one system call.
const batchSize = 256 << 10

// A batchConn sits below TLS and lets several records share a system call. It holds
// no buffers while idle.
type batchConn struct {
	*socket
	// received is set whenever bytes arrive.
	received atomic.Bool

	// The reader owns these fields. unread is the unconsumed part of readBuf.
	readBuf *[]byte
	unread  []byte
	// recorded, if not nil, collects the ClientHello for a possible handoff. Once
	// handoffTo names the receiving process, writes are dropped.
	recorded  []byte
	handoffTo string
	// handshake is set during the TLS handshake.
	handshake *limit.Handshake

	// TLS also writes from Read, to send alerts.
	writeMu  sync.Mutex
	batching bool
	writeBuf *[]byte
	buffered int
}

func newBatchConn(conn net.Conn) *batchConn {
	if h, ok := conn.(*Handoff); ok {
		return &batchConn{socket: newSocket(h.Conn), unread: h.Prefix}
	}
	return &batchConn{socket: newSocket(conn)}
}

func (b *batchConn) Read(p []byte) (int, error) {
	if b.handshake != nil {
		return b.handshake.Read(p, b.readBatched)
	}
	return b.readBatched(p)
}

func (b *batchConn) readBatched(p []byte) (int, error) {
	if len(b.unread) == 0 {
		buf, n, err := b.read(batchBuffers)
		if err != nil {
			return 0, err
		}
		b.readBuf, b.unread = buf, (*buf)[:n]
	}
	b.received.Store(true)
	n := copy(p, b.unread)
	if b.recorded != nil {
		b.recorded = append(b.recorded, p[:n]...)
	}
	b.unread = b.unread[n:]
	if len(b.unread) == 0 && b.readBuf != nil {
		batchBuffers.put(b.readBuf)
		b.readBuf, b.unread = nil, nil
	}
	return n, nil
}

// startBatching makes writes wait for flush. Call it after the TLS handshake.
func (b *batchConn) startBatching() {
	b.writeMu.Lock()
	defer b.writeMu.Unlock()
	b.batching = true
}

func (b *batchConn) Write(p []byte) (int, error) {
	b.writeMu.Lock()
	defer b.writeMu.Unlock()
	if b.handoffTo != "" {
		return len(p), nil
	}
	if !b.batching || b.buffered+len(p) > batchSize {
		if err := b.flushLocked(); err != nil {
			return 0, err
		}
		return b.Conn.Write(p)
	}
	if b.writeBuf == nil {
		b.writeBuf = batchBuffers.get()
	}
	b.buffered += copy((*b.writeBuf)[b.buffered:], p)
	return len(p), nil
}

func (b *batchConn) flush() error {
	b.writeMu.Lock()
	defer b.writeMu.Unlock()
	return b.flushLocked()
}

func (b *batchConn) flushLocked() error {
	if b.writeBuf == nil {
		return nil
	}
	var err error
	p := (*b.writeBuf)[:b.buffered]
	if n := b.tryWrite(p); n < len(p) {
		_, err = b.Conn.Write(p[n:])
	}
	batchBuffers.put(b.writeBuf)
	b.writeBuf, b.buffered = nil, 0
	return err
}
