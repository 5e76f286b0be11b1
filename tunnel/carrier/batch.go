package carrier

import (
	"net"
	"sync"
	"syscall"
)

// batchSize is how much ciphertext is collected before it is written, and how much
// is read at a time: several records of TLS, which would be a system call each,
// share one.
const batchSize = 128 << 10

var batches = sync.Pool{New: func() any { b := make([]byte, 0, batchSize); return &b }}

// batch is the connection below TLS. What is written to it waits for Flush, from
// hold on, or until there is a batch of it. An idle one has no memory.
type batch struct {
	net.Conn

	// raw is the connection's; nil if it is no socket. The rest belongs to who
	// reads: what has come and was not asked for yet, and its memory, which is nil
	// when there is nothing.
	raw    syscall.RawConn
	unread []byte
	in     *[]byte
	// first is what has been read, as long as another process may have to read it
	// again; nil afterwards. elsewhere is that process; nothing is written then.
	first     []byte
	elsewhere string

	mu      sync.Mutex
	holding bool    // guarded by mu
	buf     *[]byte // guarded by mu; nil when empty
}

func newBatch(conn net.Conn) *batch {
	b := &batch{Conn: conn}
	if begun, ok := conn.(*Begun); ok {
		b.Conn, b.unread = begun.Conn, begun.First
	}
	if s, ok := b.Conn.(syscall.Conn); ok {
		if raw, err := s.SyscallConn(); err == nil { // else it is closed, which reading finds out
			b.raw = raw
		}
	}
	return b
}

// Read implements net.Conn.
func (b *batch) Read(p []byte) (int, error) {
	if len(b.unread) == 0 && (b.raw == nil || len(p) == 0) {
		n, err := b.Conn.Read(p)
		b.keep(p[:n])
		return n, err
	}
	if len(b.unread) == 0 {
		if err := b.fetch(); err != nil {
			return 0, err
		}
	}
	n := copy(p, b.unread)
	b.keep(p[:n])
	if b.unread = b.unread[n:]; len(b.unread) == 0 {
		b.drained()
	}
	return n, nil
}

// keep notes what was read, as long as it matters.
func (b *batch) keep(p []byte) {
	if b.first != nil {
		b.first = append(b.first, p...)
	}
}

// drained gives the memory of what was read back.
func (b *batch) drained() {
	if b.in != nil {
		batches.Put(b.in)
		b.in, b.unread = nil, nil
	}
}

// hold begins to collect: the handshake must not wait.
func (b *batch) hold() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.holding = true
}

// Write implements net.Conn.
func (b *batch) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.elsewhere != "" {
		return len(p), nil
	}
	if !b.holding {
		return b.Conn.Write(p)
	}
	if b.buf != nil && len(*b.buf)+len(p) > batchSize {
		if err := b.flushLocked(); err != nil {
			return 0, err
		}
	}
	if len(p) >= batchSize {
		return b.Conn.Write(p)
	}
	if b.buf == nil {
		b.buf = batches.Get().(*[]byte)
	}
	*b.buf = append(*b.buf, p...)
	return len(p), nil
}

// Flush writes what is there.
func (b *batch) Flush() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.flushLocked()
}

func (b *batch) flushLocked() error {
	if b.buf == nil {
		return nil
	}
	_, err := b.Conn.Write(*b.buf)
	*b.buf = (*b.buf)[:0]
	batches.Put(b.buf)
	b.buf = nil
	return err
}
