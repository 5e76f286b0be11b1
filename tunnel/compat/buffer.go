package compat

import (
	"sync"

	"google.golang.org/grpc/mem"
)

// Read buffer sizes. Idle and interactive streams use the small one. The cost per
// byte stops falling at 64 KiB.
const (
	smallRead = 4 << 10
	largeRead = 64 << 10
)

// bufferPool pools fixed-size buffers with a leading byte for the frame code.
type bufferPool struct {
	size int
	pool sync.Pool
}

var _ mem.BufferPool = (*bufferPool)(nil)

var (
	smallBuffers = &bufferPool{size: 1 + smallRead}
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
