//go:build linux

package relay

import (
	"errors"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/sockutil"
)

const (
	// pipeBytes is the requested pipe capacity.
	pipeBytes = 256 << 10
	// maxPipes limits a relay's pipes, which use two descriptors each. Beyond it,
	// data is copied through buffers.
	maxPipes = 1024
	// maxIdlePipes is the number of unused pipes kept for reuse.
	maxIdlePipes = 32
	// copyBytes is the size of a buffer.
	copyBytes = 16 << 10
	// bulkBytes is the size of a read after which the next read uses a pipe. Copying a small
	// message is cheaper than splicing it.
	bulkBytes = 8 << 10
)

// A chunk holds data in transit, in a kernel pipe or a buffer.
type chunk struct {
	r, w int    // pipe descriptors; unused if buf is set
	buf  []byte // nil for a pipe
	next int    // read offset in buf
	left int    // bytes not yet written
}

// A chunkPool provides chunks for active streams. The zero value is ready to use.
type chunkPool struct {
	mu      sync.Mutex
	free    []*chunk // guarded by mu; empty pipes
	pipes   int      // guarded by mu; in use or free
	buffers sync.Pool
}

// get returns a pipe for bulk data if one is available, and otherwise a buffer.
func (p *chunkPool) get(bulk bool) *chunk {
	if bulk {
		if c := p.getPipe(); c != nil {
			return c
		}
	}
	if c, ok := p.buffers.Get().(*chunk); ok {
		return c
	}
	return &chunk{buf: make([]byte, copyBytes)}
}

// getPipe returns an empty pipe, or nil if the pipe or descriptor limit is
// reached.
func (p *chunkPool) getPipe() *chunk {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := len(p.free); n > 0 {
		c := p.free[n-1]
		p.free = p.free[:n-1]
		return c
	}
	if p.pipes >= maxPipes {
		return nil
	}
	var fds [2]int
	if unix.Pipe2(fds[:], unix.O_CLOEXEC|unix.O_NONBLOCK) != nil {
		return nil
	}
	// This fails once an unprivileged user's pipe quota is used up. The default size
	// still works.
	_, _ = unix.FcntlInt(uintptr(fds[1]), unix.F_SETPIPE_SZ, pipeBytes)
	p.pipes++
	return &chunk{r: fds[0], w: fds[1]}
}

// release returns c to the pool and discards its content.
func (p *chunkPool) release(c *chunk) {
	empty := c.left == 0
	if c.buf != nil {
		c.left = 0
		p.buffers.Put(c)
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if empty && len(p.free) < maxIdlePipes {
		p.free = append(p.free, c)
		return
	}
	p.closePipeLocked(c)
}

func (p *chunkPool) closePipeLocked(c *chunk) {
	p.pipes--
	_ = unix.Close(c.r) // cannot fail for a pipe
	_ = unix.Close(c.w)
}

// close closes the idle pipes.
func (p *chunkPool) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, c := range p.free {
		p.closePipeLocked(c)
	}
	p.free = nil
}

// copy forwards data until EOF, for which it returns nil, or an error. It holds no
// chunk while it waits for input.
func (p *chunkPool) copy(to, from syscall.RawConn, written *atomic.Uint64) error {
	c := &copier{pool: p, written: written}
	defer c.release()
	read, write := c.read, c.write // a method value allocates, so each is made once
	for {
		if err := from.Read(read); err != nil {
			return err
		}
		switch {
		case c.err != nil:
			return c.err
		case c.chunk.left == 0:
			return nil // EOF
		}
		wasBulk := c.bulk
		c.bulk = c.chunk.left >= bulkBytes
		if err := to.Write(write); err != nil {
			return err
		}
		if c.err != nil {
			return c.err
		}
		if c.bulk != wasBulk {
			// The next read needs the other kind of chunk.
			c.release()
		}
	}
}

// A copier is the state of one call of [chunkPool.copy].
type copier struct {
	pool    *chunkPool
	written *atomic.Uint64
	chunk   *chunk // nil while waiting for input
	bulk    bool   // whether the last read had at least bulkBytes
	err     error  // of the last read or write
}

// read fills the chunk. It is a callback for [syscall.RawConn.Read].
func (c *copier) read(fd uintptr) (done bool) {
	if c.chunk == nil {
		c.chunk = c.pool.get(c.bulk)
	}
	c.err = c.chunk.fill(int(fd))
	if errors.Is(c.err, unix.EAGAIN) {
		// Returning false makes RawConn wait for input, which may take hours.
		c.release()
		return false
	}
	return true
}

// write drains the chunk. It is a callback for [syscall.RawConn.Write].
func (c *copier) write(fd uintptr) (done bool) {
	c.err = nil
	for c.chunk.left > 0 && c.err == nil {
		var n int
		n, c.err = c.chunk.drain(int(fd))
		c.written.Add(uint64(n))
	}
	return !errors.Is(c.err, unix.EAGAIN)
}

// release returns the chunk, if there is one, to the pool.
func (c *copier) release() {
	if c.chunk != nil {
		c.pool.release(c.chunk)
		c.chunk = nil
	}
}

// fill reads from fd into c, which must be empty. At EOF it leaves c empty and
// returns nil.
func (c *chunk) fill(fd int) (err error) {
	if c.buf != nil {
		c.left, err = sockutil.ReadNonblocking(fd, c.buf)
	} else {
		c.left, err = sockutil.SpliceNonblocking(fd, c.w, pipeBytes)
	}
	c.next = 0
	return err
}

// drain writes as much of c as fd accepts.
func (c *chunk) drain(fd int) (n int, err error) {
	if c.buf != nil {
		n, err = sockutil.WriteNonblocking(fd, c.buf[c.next:c.next+c.left])
	} else {
		n, err = sockutil.SpliceNonblocking(c.r, fd, c.left)
	}
	c.next += n
	c.left -= n
	return n, err
}
