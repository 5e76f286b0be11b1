package postgres

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"trivet/internal/timing/retry"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
)

const (
	// A batch ends with the block that reaches its size limit. After a failure the
	// limit starts small, so that a slow link still makes progress.
	minBatchBytes, maxBatchBytes = 64 << 10, 8 << 20
	maxRetryDelay                = 10 * time.Second
)

// A batch is the effect of one transaction.
type batch struct {
	next uint64 // the new cursor
	// skipped counts the rows before next that the store no longer has.
	rows, skipped uint64
}

// An exporter exports one module.
type exporter struct {
	sink   *Sink
	module string
	log    store.Log
	logger *slog.Logger
	// These belong to the goroutine that has claimed the exporter.
	backoff    retry.Backoff
	batchBytes int

	mu      sync.Mutex
	busy    bool        // guarded by mu
	synced  bool        // guarded by mu; the last transaction succeeded
	retryAt time.Time   // guarded by mu
	cursor  uint64      // guarded by mu; the last known value
	sent    batch       // guarded by mu; not known to be committed
	oldest  time.Time   // guarded by mu; write time of the first pending row, if known
	stats   sink.Status // guarded by mu
}

func newExporter(s *Sink, module string, log store.Log) *exporter {
	return &exporter{
		sink: s, module: module, log: log, logger: s.cfg.Logger.With("module", module, "sink", Name),
		backoff: retry.Backoff{Min: pollInterval, Max: maxRetryDelay}, batchBytes: maxBatchBytes, cursor: log.Position().Exported,
	}
}

func (e *exporter) status() sink.Status {
	e.mu.Lock()
	defer e.mu.Unlock()
	s, p := e.stats, e.log.Position()
	// Losses count at once, not only when the database is back.
	lost := e.sent.skipped + p.First - min(p.First, max(e.cursor, e.sent.next))
	if p.Exported == e.cursor {
		// Eviction also leaves holes. The rows of the batch that was sent may be among them.
		gone := p.Next - p.Exported - min(p.Unexported, p.Next-p.Exported)
		lost = max(lost, gone-min(gone, e.sent.rows))
	}
	s.Dropped += lost
	s.Pending = min(p.Unexported, p.Next-max(p.First, e.cursor))
	if s.Pending > 0 && !e.oldest.IsZero() {
		s.Lag = time.Since(e.oldest)
	}
	return s
}

// claim reports whether the exporter is idle and has work. If so, the caller must
// call run.
func (e *exporter) claim() bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	caughtUp := e.synced && e.cursor == e.log.Position().Next
	if e.busy || caughtUp || time.Now().Before(e.retryAt) {
		return false
	}
	e.busy = true
	return true
}

// run exports batches until it has caught up or one fails.
func (e *exporter) run(ctx context.Context) {
	for more := true; more; {
		oldest, _ := e.log.WriteTime(e.log.Position().Exported) // the export reports errors
		e.mu.Lock()
		e.oldest = oldest
		stalled := e.stats.Err != nil
		e.mu.Unlock()
		err := e.sink.pool.do(ctx, stalled, e.sink.cfg.timeout, e.export)
		more = ctx.Err() == nil && e.recordResult(err)
	}
}

// recordResult reports whether to continue, and otherwise releases the claim.
func (e *exporter) recordResult(err error) (more bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	switch {
	case err != nil && e.stats.Err == nil:
		e.logger.Error("row export failed; retrying", "err", err)
	case err == nil && e.stats.Err != nil:
		e.logger.Info("row export recovered")
	}
	e.stats.Err, e.synced = err, err == nil
	if e.synced {
		e.backoff.Reset()
		e.batchBytes, e.oldest = min(2*e.batchBytes, maxBatchBytes), time.Time{}
	} else {
		e.batchBytes, e.retryAt = minBatchBytes, time.Now().Add(e.backoff.Next())
	}
	e.busy = e.synced && e.cursor < e.log.Position().Next
	return e.busy
}

// observeCursor accepts the database's cursor, which also tells whether the batch
// that was last sent has been committed.
func (e *exporter) observeCursor(cursor uint64) {
	e.mu.Lock()
	if cursor >= e.sent.next {
		e.stats.Written += e.sent.rows
		e.stats.Dropped += e.sent.skipped
	}
	e.cursor, e.sent = cursor, batch{}
	e.mu.Unlock()
	if e.log.Position().Exported != cursor {
		e.log.SetExported(cursor)
	}
}
