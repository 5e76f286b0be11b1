//go:build linux

package tap

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"time"
)

// Bounds of a block of a queue, in bytes.
const minBlock, maxBlock = 512, 32 << 10

var errFull = errors.New("the wiretap has no room")

// A queue holds the unsent bytes of a wiretap's copy. Its Tap's budget counts them.
type queue struct {
	tap    *Tap
	cancel context.CancelFunc // aborts the delivery

	mu      sync.Mutex // guards the remaining fields
	changed sync.Cond
	// blocks holds size bytes, and none is empty. A single buffer would keep its peak size while
	// a few bytes remain.
	blocks [][]byte
	size   int
	// err follows the data. discarded is set once that has been thrown away.
	err       error
	discarded bool
	// trailer is that of an HTTP/2 request.
	trailer []byte
	linger  *time.Timer
}

func newQueue(t *Tap, cancel context.CancelFunc) *queue {
	q := &queue{tap: t, cancel: cancel}
	q.changed.L = &q.mu
	return q
}

// push appends p to all queues. One that has no room is aborted.
func (r *Reader) push(queues []*queue, p []byte) {
	for _, q := range queues {
		q.push(p, r.reserveCopy)
	}
}

func (q *queue) push(p []byte, reserve func(*Tap, int) bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.err != nil {
		return
	}
	if !reserve(q.tap, len(p)) {
		q.discardLocked(errFull)
		q.cancel()
		return
	}
	q.size += len(p)
	for len(p) > 0 {
		last := len(q.blocks) - 1
		if last < 0 || len(q.blocks[last]) == cap(q.blocks[last]) {
			q.blocks = append(q.blocks, make([]byte, 0, min(max(len(p), minBlock), maxBlock)))
			last++
		}
		n := min(len(p), cap(q.blocks[last])-len(q.blocks[last]))
		q.blocks[last], p = append(q.blocks[last], p[:n]...), p[n:]
	}
	q.changed.Broadcast()
}

// finishAll ends the data of all queues, which is incomplete if err is not nil. Only the first call counts.
func finishAll(queues []*queue, err error) {
	for _, q := range queues {
		q.finish(err)
	}
}

func (q *queue) finish(err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.err == nil {
		q.err, q.linger = cmp.Or(err, io.EOF), time.AfterFunc(linger, q.cancel)
		q.changed.Broadcast()
	}
}

func (q *queue) setTrailer(p []byte) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.trailer = bytes.Clone(p)
}

func (q *queue) getTrailer() []byte {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.trailer
}

func (q *queue) isDiscarded() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.discarded
}

// awaitData waits until Read would not, and reports whether there is anything but a clean end.
func (q *queue) awaitData() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.awaitLocked()
	return q.size > 0 || q.trailer != nil || !errors.Is(q.err, io.EOF)
}

func (q *queue) awaitLocked() {
	for q.size == 0 && q.err == nil {
		q.changed.Wait()
	}
}

func (q *queue) Read(p []byte) (int, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.awaitLocked()
	if q.size == 0 {
		return 0, q.err
	}
	n := 0
	for n < len(p) && len(q.blocks) > 0 {
		copied := copy(p[n:], q.blocks[0])
		n += copied
		q.blocks[0] = q.blocks[0][copied:]
		if len(q.blocks[0]) == 0 {
			q.blocks[0] = nil
			q.blocks = q.blocks[1:]
		}
	}
	q.size -= n
	q.tap.bytes.release(n)
	return n, nil
}

// Close discards the remaining and all future data.
func (q *queue) Close() error {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.discardLocked(net.ErrClosed)
	return nil
}

// release frees the queue after the delivery.
func (q *queue) release() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.discardLocked(net.ErrClosed)
	q.cancel()
	if q.linger != nil {
		q.linger.Stop()
	}
}

func (q *queue) discardLocked(err error) {
	q.tap.bytes.release(q.size)
	q.blocks, q.size, q.err, q.discarded = nil, 0, err, true
	q.changed.Broadcast()
}
