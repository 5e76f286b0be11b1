package client

import (
	"context"
	"sync"

	"golang.org/x/sync/semaphore"

	"trivet/client/capture"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// A backlog may fill three quarters of a store, by size or by number.
const backlogBytes, minCaughtBytes = capture.MaxBytes / 4 * 3, capture.MaxBytes / capture.MaxExchanges

// A backlog counts the caught exchanges that the reader of a session's events has yet to finish with.
type backlog struct {
	room *semaphore.Weighted

	mu sync.Mutex
	// sizes holds the size of each exchange whose event is queued, by its ID. reading is that of the
	// last event. mu guards both.
	sizes   map[uint64]int64
	reading int64
}

func newBacklog() *backlog {
	return &backlog{room: semaphore.NewWeighted(backlogBytes), sizes: map[uint64]int64{}}
}

// admit waits until there is room for an exchange. The caller must pass the size to add or to release.
func (b *backlog) admit(ctx context.Context, header *carrierv1.Caught) (size int64, err error) {
	for _, part := range header.GetParts() {
		size += min(max(part.GetKept(), 0), capture.MaxBody)
	}
	size = min(max(size, minCaughtBytes), backlogBytes)
	return size, b.room.Acquire(ctx, size)
}

func (b *backlog) release(size int64) { b.room.Release(size) }

func (b *backlog) add(id uint64, size int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if size > 0 {
		b.sizes[id] = size
	}
}

// finish says that the reader is done with its last event.
func (b *backlog) finish() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.release(b.reading)
	b.reading = 0
}

// begin says that the reader has got the event of an exchange.
func (b *backlog) begin(id uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.reading += b.sizes[id]
	delete(b.sizes, id)
}
