//go:build linux

package replica

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/google/uuid"
	"github.com/hashicorp/raft"

	"trivet/internal/runtime/panics"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A proposer submits batches to Raft in order and delivers their results.
type proposer struct {
	raft    applier
	batcher *Batcher

	// wake is signaled when a proposal is added or a batch finishes.
	wake   chan struct{}
	stop   <-chan struct{} // closed by cancel
	cancel context.CancelFunc
	wg     sync.WaitGroup

	entries  atomic.Uint64
	commands atomic.Uint64
	refused  atomic.Uint64
}

// applier is the subset of raft.Raft that the proposer uses.
type applier interface {
	Apply(entry []byte, enqueue time.Duration) raft.ApplyFuture
}

func newProposer(r applier, clock *steadyClock) *proposer {
	ctx, cancel := context.WithCancel(context.Background())
	p := &proposer{
		raft:    r,
		batcher: NewBatcher(clock.stamp, uuid.NewString),
		wake:    make(chan struct{}, 1),
		stop:    ctx.Done(),
		cancel:  cancel,
	}
	panics.Go(ctx, &p.wg, p.run)
	return p
}

// close rejects queued proposals and waits for the proposals in flight.
func (p *proposer) close() {
	p.batcher.Close()
	p.cancel()
	p.wg.Wait()
}

// propose queues cmds and waits for their results. See [Batcher.Add].
func (p *proposer) propose(ctx context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error) {
	if len(cmds) == 0 {
		return nil, nil
	}
	pr, err := p.batcher.Add(cmds)
	if errors.Is(err, ErrBusy) {
		p.refused.Add(1)
	}
	if err != nil {
		return nil, err
	}
	p.kick()
	select {
	case <-pr.done:
		return pr.results, pr.err
	case <-ctx.Done():
		return nil, fmt.Errorf("%w: %w", ErrUnknownOutcome, ctx.Err())
	case <-p.stop:
		select {
		case <-pr.done:
			return pr.results, pr.err
		default:
			return nil, fmt.Errorf("%w: %w", ErrUnknownOutcome, ErrClosed)
		}
	}
}

func (p *proposer) kick() {
	select {
	case p.wake <- struct{}{}:
	default:
	}
}

func (p *proposer) run(ctx context.Context) {
	for {
		select {
		case <-p.wake:
		case <-ctx.Done():
			return
		}
		for more := true; more; {
			more = p.submitNext()
		}
	}
}

// submitNext passes a batch to Raft synchronously, to preserve order, and awaits it in
// the background. It reports whether there was one.
func (p *proposer) submitNext() bool {
	batch := p.batcher.Next()
	if batch == nil {
		return false
	}
	fail := func(bug error) { p.finish(batch, nil, fmt.Errorf("%w: %w", ErrUnknownOutcome, bug)) }
	defer panics.Recover(fail)
	p.entries.Add(1)
	p.commands.Add(uint64(batch.Commands))
	future := p.raft.Apply(batch.Data, time.Second)
	p.wg.Go(func() {
		defer panics.Recover(nil) // a batch that is never finished shows as writes that do not commit
		if err := future.Error(); err != nil {
			p.finish(batch, nil, classify(err))
			return
		}
		// Finish treats missing results as an unknown outcome.
		results, _ := future.Response().([]*commandv1.Result)
		p.finish(batch, results, nil)
	})
	return true
}

func (p *proposer) finish(batch *Batch, results []*commandv1.Result, err error) {
	p.batcher.Finish(batch, results, err)
	p.kick()
}
