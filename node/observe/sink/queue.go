package sink

import (
	"slices"
	"sync"

	"trivet/rowset"
)

// BlockBytes is the size up to which a [Queue] merges blocks.
const BlockBytes = 256 << 10

// spareBuffers holds empty slices of at least BlockBytes, as *[]byte. Without it, collecting
// and faulting in the memory of a busy module's blocks costs half as much as compressing them.
var spareBuffers = sync.Pool{New: func() any { return new(make([]byte, 0, BlockBytes)) }}

// Recycle takes back blocks from [Queue.Drain] whose data is no longer in use. It is optional.
func Recycle(blocks []rowset.Block) {
	for _, b := range blocks {
		// Unused capacity does not count against a queue's limit.
		if size := cap(b.Data); size >= BlockBytes && size <= 2*BlockBytes {
			spareBuffers.Put(new(b.Data[:0]))
		}
	}
}

// A Queue is a bounded buffer of one module's blocks. It is not safe for concurrent use.
type Queue struct {
	// Limit is the capacity in bytes.
	Limit int

	size   int
	blocks []rowset.Block
}

// Put copies b into the queue and reports whether it fit. An empty block always fits.
func (q *Queue) Put(b rowset.Block) bool {
	if q.size+len(b.Data) > q.Limit {
		return false
	}
	q.size += len(b.Data)
	if n := len(q.blocks); n > 0 {
		last := &q.blocks[n-1]
		fits := len(last.Data)+len(b.Data) <= BlockBytes && slices.Equal(last.Columns, b.Columns)
		if last.Len == 0 || fits {
			last.Columns, last.Len, last.Data = b.Columns, last.Len+b.Len, append(last.Data, b.Data...)
			return true
		}
	}
	var data []byte
	if len(b.Data) >= BlockBytes/8 { // a busy module will fill the block
		data = *spareBuffers.Get().(*[]byte)
	}
	b.Data = append(data, b.Data...)
	q.blocks = append(q.blocks, b)
	return true
}

// Size returns the number of queued bytes.
func (q *Queue) Size() int { return q.size }

// Drain removes and returns all blocks, oldest first.
func (q *Queue) Drain() []rowset.Block {
	blocks := q.blocks
	q.blocks, q.size = nil, 0
	return blocks
}
