package limit

import (
	"context"
	"slices"
	"sync"
)

// A RoundRobin is a queue that takes one item from each owner in turn, so that an owner's
// backlog delays only its own items. The zero value is empty. It is not safe for concurrent use.
type RoundRobin[Owner comparable, Item any] struct {
	order  []Owner // those with items, next first
	queues map[Owner][]Item
	len    int
}

// Len returns the number of items.
func (r *RoundRobin[Owner, Item]) Len() int { return r.len }

// Push appends an item to those of owner.
func (r *RoundRobin[Owner, Item]) Push(owner Owner, item Item) {
	if r.queues == nil {
		r.queues = make(map[Owner][]Item)
	}
	if len(r.queues[owner]) == 0 {
		r.order = append(r.order, owner)
	}
	r.queues[owner] = append(r.queues[owner], item)
	r.len++
}

// PushFront is like Push, but puts item before the others of owner.
func (r *RoundRobin[Owner, Item]) PushFront(owner Owner, item Item) {
	r.Push(owner, item)
	queue := r.queues[owner]
	copy(queue[1:], queue)
	queue[0] = item
}

// Pop removes the first item of the next owner. The queue must not be empty.
func (r *RoundRobin[Owner, Item]) Pop() Item {
	owner := r.order[0]
	queue := r.queues[owner]
	r.order = r.order[1:]
	r.len--
	if len(queue) == 1 {
		delete(r.queues, owner)
	} else {
		r.queues[owner], r.order = queue[1:], append(r.order, owner)
	}
	return queue[0]
}

// Remove removes the items of owner for which match is true.
func (r *RoundRobin[Owner, Item]) Remove(owner Owner, match func(Item) bool) {
	before := len(r.queues[owner])
	queue := slices.DeleteFunc(r.queues[owner], match)
	r.len -= before - len(queue)
	if len(queue) > 0 {
		r.queues[owner] = queue
		return
	}
	delete(r.queues, owner)
	r.order = slices.DeleteFunc(r.order, func(other Owner) bool { return other == owner })
}

// Turns is a semaphore that serves its waiting owners in turn. It is safe for concurrent use.
type Turns[Owner comparable] struct {
	mu   sync.Mutex
	free int // guarded by mu
	// waiting holds a channel for each waiter, which is closed to grant a slot. mu guards it.
	waiting RoundRobin[Owner, chan struct{}]
}

// NewTurns returns a semaphore with n slots.
func NewTurns[Owner comparable](n int) *Turns[Owner] { return &Turns[Owner]{free: n} }

// Acquire waits for a slot, which the caller must Release. It fails only if ctx is done.
func (t *Turns[Owner]) Acquire(ctx context.Context, owner Owner) error {
	return t.acquire(ctx, owner, t.waiting.Push)
}

// AcquireFirst is like Acquire, but passes the other waiters of owner. Use it if an owner stands
// for many callers with deadlines: under a flood, the oldest ones have no time left to use a slot.
func (t *Turns[Owner]) AcquireFirst(ctx context.Context, owner Owner) error {
	return t.acquire(ctx, owner, t.waiting.PushFront)
}

func (t *Turns[Owner]) acquire(ctx context.Context, owner Owner, push func(Owner, chan struct{})) error {
	t.mu.Lock()
	if t.free > 0 {
		t.free--
		t.mu.Unlock()
		return nil
	}
	granted := make(chan struct{})
	push(owner, granted)
	t.mu.Unlock()
	select {
	case <-granted:
		return nil
	case <-ctx.Done():
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	select {
	case <-granted:
		return nil
	default:
		t.waiting.Remove(owner, func(other chan struct{}) bool { return other == granted })
		return ctx.Err()
	}
}

// Release passes a slot to the next waiter, or frees it.
func (t *Turns[Owner]) Release() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.waiting.Len() == 0 {
		t.free++
		return
	}
	close(t.waiting.Pop())
}
