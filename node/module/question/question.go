//go:build linux

package question

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/notify"
	"trivet/internal/rows/rowproto"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
	modulev1 "trivet/proto/trivet/module/v1"
)

// A Question is the part of a run that one user has asked for. It is safe for concurrent use.
type Question struct {
	// Router has the rows of the question's scope, and no sinks.
	Router *sink.Router

	spec    atomic.Pointer[modulev1.Question]
	run     atomic.Pointer[Run] // nil until it has joined one
	changed notify.Signal
	ended   context.Context
	end     context.CancelCauseFunc

	// Board.mu guards readers and readAt, the time at which the last of them left.
	readers int
	readAt  time.Time
	// rows counts the rows from the current run.
	rows atomic.Uint64
}

func newQuestion() *Question {
	q := &Question{Router: sink.NewRouter(), readAt: time.Now()}
	q.ended, q.end = context.WithCancelCause(context.Background())
	return q
}

// fail ends the question for a reason that another attempt would meet too.
func (q *Question) fail(cause error) {
	q.end(errs.New(codes.FailedPrecondition, rowproto.ReasonQuestionFailed, "%w", cause).WithHint("%s", errs.From(cause).Hint))
}

// Context returns a context that is canceled, with the reason, when the question ends.
func (q *Question) Context() context.Context { return q.ended }

// Changed returns a channel that is closed when State may have changed.
func (q *Question) Changed() <-chan struct{} { return q.changed.Next() }

// State reports whether the module runs, with its limitations, or else why it has stopped. While it starts, all are zero.
func (q *Question) State() (running bool, limitations []string, failure error) {
	r := q.run.Load()
	if r == nil {
		return false, nil, nil
	}
	r.mu.Lock()
	worker, err := r.running, r.err
	r.mu.Unlock()
	if worker == nil || err != nil {
		return false, nil, err
	}
	return true, worker.Limitations(), nil
}

// MayHaveTable reports false if the module has started without the named table.
func (q *Question) MayHaveTable(name string) bool {
	r := q.run.Load()
	if r == nil {
		return true
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.running == nil || r.opened[name]
}

// Gaps is like [store.Store.Gaps].
func (q *Question) Gaps(period store.Range) []store.Gap {
	r := q.run.Load()
	if r == nil {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(r.gaps), func(g store.Gap) bool { return g.To.Before(period.Since) })
}
