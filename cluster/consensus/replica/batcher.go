//go:build linux

package replica

import (
	"fmt"
	"sync"

	"google.golang.org/protobuf/proto"

	"trivet/internal/runtime/panics"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A Batcher groups queued proposals into log entries. While an entry is in flight, it
// starts another only if that one is full. A lone writer therefore sees no delay, and
// concurrent writers share as few disk writes as possible. It has no goroutine, clock
// or randomness of its own, which lets simulations drive it. It is safe for concurrent
// use.
type Batcher struct {
	// now returns Command.time and Command.clock_offset, and newID a unique ID.
	now   func() (int64, *int64)
	newID func() string

	mu       sync.Mutex
	queue    []*Proposal // guarded by mu; oldest first
	commands int         // guarded by mu; in queue
	bytes    int         // guarded by mu; queued and in flight
	inFlight int         // guarded by mu; batches
	closed   bool        // guarded by mu
}

// A Proposal holds the commands of one call and their outcome.
type Proposal struct {
	cmds []*commandv1.Command
	size int
	done chan struct{}

	results []*commandv1.Result
	err     error
}

// Done is closed when the outcome is known.
func (p *Proposal) Done() <-chan struct{} { return p.done }

// Outcome returns one result per command, or an error. It is valid once Done is
// closed.
func (p *Proposal) Outcome() ([]*commandv1.Result, error) { return p.results, p.err }

// A Batch is a log entry in flight.
type Batch struct {
	// Data is the encoded commandv1.Entry, Commands the number of its commands.
	Data     []byte
	Commands int

	proposals []*Proposal
}

// NewBatcher returns a Batcher that stamps commands using now and newID.
func NewBatcher(now func() (wall int64, offset *int64), newID func() string) *Batcher {
	return &Batcher{now: now, newID: newID}
}

// CheckSize returns [ErrTooLarge] if a command of n bytes cannot be proposed.
func CheckSize(n int) error {
	if n > maxCommandBytes {
		return fmt.Errorf("%w: %d bytes, the limit is %d", ErrTooLarge, n, maxCommandBytes)
	}
	return nil
}

// Add queues one or more commands, which stay together and in order. It stamps
// copies, so cmds may be added again while still in flight. The error is
// [ErrTooLarge], [ErrBusy] or [ErrClosed].
func (b *Batcher) Add(cmds []*commandv1.Command) (*Proposal, error) {
	pr := &Proposal{cmds: make([]*commandv1.Command, len(cmds)), done: make(chan struct{})}
	for i, c := range cmds {
		pr.cmds[i] = copyEnvelope(c)
		n := proto.Size(c)
		if err := CheckSize(n); err != nil {
			return nil, err
		}
		pr.size += n
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	switch {
	case b.closed:
		return nil, ErrClosed
	case b.commands+len(cmds) > queueCommands, b.bytes+pr.size > queueBytes:
		return nil, ErrBusy
	}
	b.queue = append(b.queue, pr)
	b.commands += len(cmds)
	b.bytes += pr.size
	return pr, nil
}

// Next returns the next batch, or nil if the queue is empty or must wait for a batch
// in flight. The caller must append batches in order and call Finish for each.
func (b *Batcher) Next() *Batch {
	for {
		batch := b.dequeue()
		if batch == nil {
			return nil
		}
		if err := b.encode(batch); err != nil {
			b.Finish(batch, nil, fmt.Errorf("encode entry: %w", err))
			continue
		}
		return batch
	}
}

func (b *Batcher) dequeue() *Batch {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.queue) == 0 || b.inFlight == entriesInFlight {
		return nil
	}
	n, size, commands := 0, 0, 0
	for _, pr := range b.queue {
		if n > 0 && (commands+len(pr.cmds) > entryCommands || size+pr.size > entryBytes) {
			break
		}
		n++
		commands += len(pr.cmds)
		size += pr.size
	}
	if b.inFlight > 0 && n == len(b.queue) {
		return nil // the entry has room for more
	}
	batch := &Batch{Commands: commands, proposals: append([]*Proposal(nil), b.queue[:n]...)}
	clear(b.queue[:n])
	b.queue = b.queue[n:]
	if len(b.queue) == 0 {
		b.queue = nil
	}
	b.commands -= commands
	b.inFlight++
	return batch
}

// encode stamps the commands of a batch, all with the same time.
func (b *Batcher) encode(batch *Batch) (err error) {
	defer panics.RecoverTo(&err)
	entry := &commandv1.Entry{Commands: make([]*commandv1.Command, 0, batch.Commands)}
	now, offset := b.now()
	for _, pr := range batch.proposals {
		for _, c := range pr.cmds {
			c.Time, c.ClockOffset = now, offset
			if c.StampedId == "" {
				c.StampedId = b.newID()
			}
			entry.Commands = append(entry.Commands, c)
		}
	}
	batch.Data, err = proto.Marshal(entry)
	return err
}

// Finish completes a batch with one result per command, or with err.
func (b *Batcher) Finish(batch *Batch, results []*commandv1.Result, err error) {
	if err == nil && len(results) != batch.Commands {
		err = fmt.Errorf("%w: state machine returned no results", ErrUnknownOutcome)
	}
	b.mu.Lock()
	b.inFlight--
	b.mu.Unlock()
	b.complete(batch.proposals, results, err)
}

func (b *Batcher) complete(proposals []*Proposal, results []*commandv1.Result, err error) {
	for _, pr := range proposals {
		if err == nil {
			pr.results, results = results[:len(pr.cmds):len(pr.cmds)], results[len(pr.cmds):]
		}
		pr.err = err
		b.mu.Lock()
		b.bytes -= pr.size
		b.mu.Unlock()
		close(pr.done)
	}
}

// Close rejects queued and future proposals. Batches in flight must still be
// finished.
func (b *Batcher) Close() {
	b.mu.Lock()
	b.closed = true
	queue := b.queue
	b.queue, b.commands = nil, 0
	b.mu.Unlock()
	b.complete(queue, nil, ErrClosed)
}

// copyEnvelope returns a copy of c that shares its operation.
func copyEnvelope(c *commandv1.Command) *commandv1.Command {
	return &commandv1.Command{
		Version: c.GetVersion(), RequestId: c.GetRequestId(), Identity: c.GetIdentity(),
		ExpectedTerm: c.GetExpectedTerm(), StampedId: c.GetStampedId(), Op: c.GetOp(),
	}
}
