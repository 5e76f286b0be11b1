package upstream

import (
	"sync"

	"google.golang.org/grpc/mem"
)

// Read buffer sizes. Idle and interactive streams use the small one. A stream whose reader is slow
// keeps gRPC's queue of 64 KiB and up to two reads, so only datagrams use the large one.
const (
	smallRead = 4 << 10
	// A message of this size fills exactly two HTTP/2 frames. A larger one would also cost a client with
	// grpc-go's defaults the clearing of a 1 MiB buffer, which is the next size in its pool.
	bulkRead  = 32<<10 - messageOverhead
	largeRead = 64 << 10
)

// messageOverhead is the size of gRPC's prefix, of the protobuf tag and length, and of the frame code.
const messageOverhead = 5 + 4 + 1

// bufferPool pools fixed-size buffers with a leading byte for the frame code.
type bufferPool struct {
	size int
	pool sync.Pool
}

var _ mem.BufferPool = (*bufferPool)(nil)

var (
	smallBuffers = &bufferPool{size: 1 + smallRead}
	bulkBuffers  = &bufferPool{size: 1 + bulkRead}
	largeBuffers = &bufferPool{size: 1 + largeRead}
)

// Get returns a buffer of the pool's size, ignoring the requested length.
func (p *bufferPool) Get(int) *[]byte {
	if b, ok := p.pool.Get().(*[]byte); ok {
		*b = (*b)[:p.size]
		return b
	}
	b := make([]byte, p.size)
	return &b
}

// Put returns b to the pool.
func (p *bufferPool) Put(b *[]byte) { p.pool.Put(b) }
