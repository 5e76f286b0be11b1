package sink

import (
	"slices"
	"sync"

	"trivet/proto/trivet/row/v1/rowset"
)

// BlockBytes is the size up to which a [Queue] merges blocks.
const BlockBytes = 256 << 10

// spareBuffers holds empty slices of at least BlockBytes, as *[]byte. Without it, collecting
// and faulting in the memory of a busy module's blocks costs half as much as compressing them.
var spareBuffers = sync.Pool{New: func() any { return new(make([]byte, 0, BlockBytes)) }}

// Recycle takes back blocks from [Queue.Drain] whose data is no longer in use. It is optional.
func Recycle(blocks []rowset.Block) {
	for _, b := range blocks {
		// A queue is not charged for unused capacity.
		if size := cap(b.Data); size >= BlockBytes && size <= 2*BlockBytes {
			spareBuffers.Put(new(b.Data[:0]))
		}
	}
}

// A Queue is a bounded buffer of one module's blocks. Its last quarter is a reserve, of which
// a namespace may take only as much as it leaves free. It is not safe for concurrent use.
type Queue struct {
	// Limit is the capacity in bytes.
	Limit int

	size   int
	blocks []rowset.Block
	// reserved has the bytes that each namespace has taken from the reserve.
	reserved map[string]int
}

// Put copies b into the queue, or else reports that the caller must offer its parts to
// [Queue.PutPart]. An empty block always fits.
func (q *Queue) Put(b rowset.Block) bool {
	crowded := q.size+len(b.Data) > q.Limit-q.Limit/4
	if crowded && b.Len > 0 {
		return false
	}
	q.add(b)
	return true
}

// PutPart copies p into the queue and reports whether it fit.
func (q *Queue) PutPart(p Part) bool {
	needed := len(p.Data)
	if p.Columns.Index(rowset.ColumnNamespace) >= 0 {
		needed += q.reserved[p.Namespace] + len(p.Data)
	}
	if q.size+needed > q.Limit {
		return false
	}
	if q.reserved == nil {
		q.reserved = make(map[string]int)
	}
	q.reserved[p.Namespace] += len(p.Data)
	q.add(p.Block)
	return true
}

func (q *Queue) add(b rowset.Block) {
	q.size += len(b.Data)
	if n := len(q.blocks); n > 0 {
		last := &q.blocks[n-1]
		fits := len(last.Data)+len(b.Data) <= BlockBytes && slices.Equal(last.Columns, b.Columns)
		if last.Len == 0 || fits {
			last.Columns, last.Len, last.Data = b.Columns, last.Len+b.Len, append(last.Data, b.Data...)
			return
		}
	}
	var data []byte
	if len(b.Data) >= BlockBytes/8 { // a busy module will fill the block
		data = *spareBuffers.Get().(*[]byte)
	}
	b.Data = append(data, b.Data...)
	q.blocks = append(q.blocks, b)
}

// Size returns the number of queued bytes.
func (q *Queue) Size() int { return q.size }

// Drain removes and returns all blocks, oldest first.
func (q *Queue) Drain() []rowset.Block {
	blocks := q.blocks
	q.blocks, q.size, q.reserved = nil, 0, nil
	return blocks
}
