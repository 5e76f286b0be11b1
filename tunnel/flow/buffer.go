package flow

import "sync"

// blockSize is the payload of one full TLS record.
const blockSize = 16 << 10

type block [blockSize]byte

var blockPool = sync.Pool{New: func() any { return new(block) }}

// A buffer holds the range [start, end) of a byte sequence. Bytes never move, so
// slices stay valid until their range is discarded. An empty buffer has no blocks.
type buffer struct {
	start, end uint64
	blocks     []*block
	skip       int // position of start in the first block
}

func (b *buffer) len() int { return int(b.end - b.start) }

func (b *buffer) append(p []byte) {
	for len(p) > 0 {
		pos := b.skip + b.len()
		if pos == len(b.blocks)*blockSize {
			b.blocks = append(b.blocks, blockPool.Get().(*block))
		}
		n := copy(b.blocks[pos/blockSize][pos%blockSize:], p)
		b.end += uint64(n)
		p = p[n:]
	}
}

// at returns the contiguous bytes that begin at offset, which must be in range.
func (b *buffer) at(offset uint64) []byte {
	pos := b.skip + int(offset-b.start)
	p := b.blocks[pos/blockSize][pos%blockSize:]
	return p[:min(len(p), int(b.end-offset))]
}

// slices fills dst, up to its capacity, with the bytes from offset on. It also
// returns their total length.
func (b *buffer) slices(dst [][]byte, offset uint64) ([][]byte, int) {
	dst, n := dst[:0], 0
	for offset+uint64(n) < b.end && len(dst) < cap(dst) {
		p := b.at(offset + uint64(n))
		dst, n = append(dst, p), n+len(p)
	}
	return dst, n
}

// discard drops the bytes before offset.
func (b *buffer) discard(offset uint64) {
	b.skip += int(offset - b.start)
	b.start = offset
	n := b.skip / blockSize
	b.skip %= blockSize
	if b.start == b.end {
		n, b.skip = len(b.blocks), 0
	}
	for _, blk := range b.blocks[:n] {
		blockPool.Put(blk)
	}
	clear(b.blocks[:n])
	if n == len(b.blocks) {
		b.blocks = b.blocks[:0]
	} else {
		b.blocks = b.blocks[n:]
	}
}
