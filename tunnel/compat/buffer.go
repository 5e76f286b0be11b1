package compat

import (
	"sync"

	"google.golang.org/grpc/mem"
)

// Sizes of the buffers that an endpoint reads its local connection into. A
// stream that is idle or chatty holds a small one. Larger messages gain nothing:
// the cost of a byte is flat from 64 KiB on.
const (
	smallRead = 4 << 10
	largeRead = 64 << 10
)

// bufferPool hands out buffers of one size, with room for a frame's code in
// front.
type bufferPool struct {
	size int
	pool sync.Pool
}

var _ mem.BufferPool = (*bufferPool)(nil)

var (
	smallBuffers = &bufferPool{size: 1 + smallRead}
	largeBuffers = &bufferPool{size: 1 + largeRead}
)

// Get returns a buffer of the pool's size, which is all that its users ask for.
func (p *bufferPool) Get(int) *[]byte {
	if b, ok := p.pool.Get().(*[]byte); ok {
		*b = (*b)[:p.size]
		return b
	}
	b := make([]byte, p.size)
	return &b
}

// Put takes a buffer back.
func (p *bufferPool) Put(b *[]byte) { p.pool.Put(b) }
