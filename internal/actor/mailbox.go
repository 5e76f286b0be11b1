package actor

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/asynkron/protoactor-go/actor"

	"trivet/internal/runtime/bughook"
)

// owner is a mailbox's view of its actor.
type owner interface {
	// halt ends the current incarnation after a stop request. It may be called from
	// any goroutine.
	halt()
	// lost disposes of a queued message that will not be handled. It runs on the
	// actor's goroutine.
	lost(msg any, cause error)
	// discard disposes of items from the internal queue.
	discard(items []item)
	// crashed reports a panic or Goexit that reached the loop.
	crashed(err error)
}

// item is a message with its origin.
type item struct {
	msg      any
	inc      *incarnation // owner of the worker or timer; nil for external messages
	timer    *Timer       // set for a tick
	err      error        // set when the worker failed
	external bool         // it was sent through a Ref
}

// deliverySignal is passed through the library in place of the real message, which
// stays in mailbox.current. This keeps user messages distinct from the library's
// without wrapping them.
type deliverySignal struct{}

// wakeSignal is the system message that ends a backoff.
type wakeSignal struct{}

// mailbox holds an actor's three queues: the library's system messages (unbounded),
// internal worker results and timer ticks (bounded by the work that the actor
// started), and external user messages (bounded by capacity). A single mutex guards
// them all, so no wakeup is lost.
//
// The mailbox also defers a Restart or Stop until the last worker has returned, so
// that incarnations never overlap and no goroutine has to block.
type mailbox struct {
	owner    owner
	kind     *counters
	capacity int
	// supervisor marks the mailbox of a group. A group has no state to corrupt, so it
	// is never suspended.
	supervisor bool

	// current is the item being handled. Only the loop touches it.
	current item
	// steps counts the messages of all three queues. Only the loop touches it.
	steps uint64
	// step is the number of the message that is being handled, or zero between messages.
	step atomic.Uint64
	// watch is nil if the system has no watchdog.
	watch *watch

	mu sync.Mutex // guards the fields below
	// user holds at most capacity messages. It belongs to the actor, so it survives a restart.
	user ring[any]
	// internal holds a group's spawn requests, or the results and ticks of the current incarnation.
	// It is cleared when that ends, so no behavior sees those of its predecessor.
	internal ring[item]
	// system is served first, even while the mailbox is suspended or stopping.
	system ring[any]
	// waiters holds the blocked Push calls. It is empty unless user is full, because takeUser hands
	// each free slot to the first of them. So Offer cannot overtake a Push.
	waiters []*waiter
	// workers counts the workers that have not returned. All belong to the latest incarnation.
	workers int
	// held is the Restart, wakeSignal or Stop that waits for them, and is nil if workers == 0. A Stop
	// replaces the others, but not the reverse.
	held any
	// stopping is set for good when a Stop is posted. No message is accepted or delivered after that.
	stopping bool
	// suspended is set while the library deals with a failure, and failed from the failure until the
	// next Start. Messages are accepted but not delivered.
	suspended, failed bool
	// quarantined is set for a part of that time, in which no message is accepted.
	quarantined bool
	// running is set while the loop runs or is scheduled. There is at most one loop, which is what
	// serializes the calls of a Behavior.
	running bool
	// internalNext says which of user and internal is served next if both have messages.
	internalNext bool

	// RegisterHandlers sets these under mu. They are constant afterward.
	invoker    actor.MessageInvoker
	dispatcher actor.Dispatcher
	loopFunc   func() // m.loop, allocated once
	stepwise   bool   // yield after each batch
}

var _ actor.Mailbox = (*mailbox)(nil)

// waiter is a blocked Push. Waiters are admitted in FIFO order.
type waiter struct {
	msg  any
	done chan error // capacity 1
}

// refusal returns why the mailbox accepts no message, or nil. The caller must hold mu.
func (m *mailbox) refusal() error {
	switch {
	case m.stopping:
		return ErrStopped
	case m.quarantined:
		return ErrQuarantined
	}
	return nil
}

// reject sets state, which is m.stopping or m.quarantined, and fails the blocked senders.
func (m *mailbox) reject(state *bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	*state = true
	for _, w := range m.waiters {
		w.done <- m.refusal()
	}
	m.waiters = nil
}

// offer queues msg without blocking, or returns ErrFull, ErrStopped or ErrQuarantined.
func (m *mailbox) offer(msg any) error {
	m.mu.Lock()
	if err := m.refusal(); err != nil {
		m.mu.Unlock()
		return err
	}
	if m.user.len() >= m.capacity {
		m.mu.Unlock()
		m.kind.full.Add(1)
		return ErrFull
	}
	m.user.push(msg)
	m.scheduleAndUnlock()
	return nil
}

// push waits until msg is accepted or refused, or ctx ends.
func (m *mailbox) push(ctx context.Context, msg any) error {
	bughook.MayBlock()
	if err := ctx.Err(); err != nil {
		return err
	}
	m.mu.Lock()
	if err := m.refusal(); err != nil {
		m.mu.Unlock()
		return err
	}
	if m.user.len() < m.capacity {
		m.user.push(msg)
		m.scheduleAndUnlock()
		return nil
	}
	w := &waiter{msg: msg, done: make(chan error, 1)}
	m.waiters = append(m.waiters, w)
	m.mu.Unlock()

	select {
	case err := <-w.done:
		return err
	case <-ctx.Done():
	}
	// Whoever removes w from the list decides its outcome, so an error always means that msg
	// was not queued.
	m.mu.Lock()
	i := slices.Index(m.waiters, w)
	if i >= 0 {
		m.waiters = slices.Delete(m.waiters, i, i+1)
	}
	m.mu.Unlock()
	if i < 0 {
		return <-w.done // already accepted or rejected
	}
	return ctx.Err()
}

// post adds an item to the internal queue. It fails only if the actor is stopping.
func (m *mailbox) post(it item) error {
	m.mu.Lock()
	if m.stopping {
		m.mu.Unlock()
		return ErrStopped
	}
	m.internal.push(it)
	m.scheduleAndUnlock()
	return nil
}

// PostUserMessage implements actor.Mailbox. Refs bypass it and call offer.
func (m *mailbox) PostUserMessage(msg any) {
	if err := m.offer(msg); err != nil {
		m.owner.lost(msg, err)
	}
}

// PostSystemMessage implements actor.Mailbox. A Stop affects senders, timers and
// contexts immediately, before it is dequeued.
func (m *mailbox) PostSystemMessage(msg any) {
	if _, ok := msg.(*actor.Stop); ok {
		m.reject(&m.stopping)
		// The Stop waits for the running call and the workers, which may be waiting for this cancellation.
		m.owner.halt()
	}
	m.mu.Lock()
	m.system.push(msg)
	m.scheduleAndUnlock()
}

// RegisterHandlers implements actor.Mailbox. Messages may already be queued,
// because the library registers the actor first.
func (m *mailbox) RegisterHandlers(invoker actor.MessageInvoker, dispatcher actor.Dispatcher) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.invoker, m.dispatcher, m.loopFunc = invoker, dispatcher, m.loop
	_, m.stepwise = dispatcher.(stepDispatcher)
}

// Start implements actor.Mailbox.
func (m *mailbox) Start() {
	m.mu.Lock()
	m.scheduleAndUnlock()
}

// UserMessageCount returns the number of queued external messages.
func (m *mailbox) UserMessageCount() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.user.len()
}

// canDeliver reports whether messages may be passed to the actor. The caller must
// hold mu.
func (m *mailbox) canDeliver() bool { return !m.suspended && !m.failed && !m.stopping }

// scheduleAndUnlock starts the loop if it is idle and has work. It releases mu
// first, because a dispatcher may run the loop synchronously.
func (m *mailbox) scheduleAndUnlock() {
	deliverable := m.canDeliver() && m.user.len()+m.internal.len() > 0
	start := !m.running && m.invoker != nil && (m.system.len() > 0 || deliverable)
	if start {
		m.running = true
		m.watch.enlist()
	}
	m.mu.Unlock()
	if start {
		m.dispatcher.Schedule(m.loopFunc)
	}
}
