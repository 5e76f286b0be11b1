package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/google/uuid"

	"trivet/internal/runtime/panics"
	"trivet/node/observe/sink"
	"trivet/rowset"
)

const (
	// queueBytes limits the rows of one module that wait for its writer.
	queueBytes = 16 << 20
	// Rows are written after writeDelay, or as soon as writeBytes have accumulated.
	writeDelay, writeBytes = time.Second, 1 << 20
)

var errClosed = errors.New("the module's row store is closed")

// A table holds the rows of one module.
type table struct {
	store        *Store
	module, path string
	logger       *slog.Logger
	// changed starts the write delay, and urgent cuts it short.
	changed, urgent chan struct{}
	cancel          context.CancelFunc
	writer          sync.WaitGroup

	// io is held during disk access, and is acquired before mu.
	io       sync.Mutex
	db       *database // guarded by io; opened on demand
	closed   bool      // guarded by io
	splitter splitter  // guarded by io

	mu        sync.Mutex
	index     index          // written under both locks, read under either
	size      int64          // guarded by mu; of the file
	history   history        // guarded by mu
	queue     sink.Queue     // guarded by mu
	queuedAt  time.Time      // guarded by mu; arrival of the oldest pending row
	columns   rowset.Columns // guarded by mu; of the latest run in this process
	running   bool           // guarded by mu
	dirty     bool           // guarded by mu; there are unsaved changes
	stats     sink.Status    // guarded by mu
	damage    error          // guarded by mu; the latest that was found
	damagedAt time.Time      // guarded by mu
}

// newTable starts a table's writer. It does not access the disk.
func newTable(s *Store, module string, owner owner) *table {
	ctx, cancel := context.WithCancel(context.Background())
	t := &table{
		store: s, module: module, path: filepath.Join(s.dir, module+fileSuffix), logger: s.opts.Logger.With("module", module),
		changed: make(chan struct{}, 1), urgent: make(chan struct{}, 1), cancel: cancel,
		history: history{Owner: owner}, queue: sink.Queue{Limit: queueBytes},
	}
	t.writer.Go(func() { t.writeLoop(ctx) })
	return t
}

// shutDown stops the writer, saves pending changes and closes the database.
func (t *table) shutDown() error {
	t.cancel()
	t.writer.Wait()
	t.flush()
	t.io.Lock()
	defer t.io.Unlock()
	t.closed = true
	return t.closeDatabase()
}

// update calls change under t.mu and schedules a write.
func (t *table) update(change func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	change()
	t.dirty = true
	signal(t.changed)
}

// begin records the columns of a new run.
func (t *table) begin(columns rowset.Columns) {
	t.update(func() {
		t.columns = columns
		t.queue.Put(rowset.Block{Columns: columns})
	})
}

// Append implements [sink.Table].
func (t *table) Append(b rowset.Block) {
	t.update(func() {
		if t.stats.Pending == 0 {
			t.queuedAt = time.Now()
		}
		if t.queue.Put(b) {
			t.stats.Pending += uint64(b.Len)
		} else {
			t.dropLocked(b, CauseQueue)
		}
		if t.queue.Size() >= writeBytes {
			signal(t.urgent)
		}
	})
}

// Close implements [sink.Table].
func (t *table) Close() { t.update(func() { signal(t.urgent) }) }

// dropLocked counts the rows of b as lost, and records a gap for each of their namespaces.
func (t *table) dropLocked(b rowset.Block, cause Cause) {
	t.stats.Dropped += uint64(b.Len)
	for _, p := range new(splitter).split(b, time.Now()) {
		t.history.add(Gap{
			Cause: cause, From: time.Unix(0, p.earliest), To: time.Unix(0, p.latest), Rows: uint64(p.Len),
			Scoped: true, Namespace: p.namespace,
		})
	}
}

func (t *table) status() sink.Status {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := t.stats
	if s.Pending > 0 {
		s.Lag = time.Since(t.queuedAt)
	}
	if s.Err == nil && time.Since(t.damagedAt) < damageNotice {
		s.Err = t.damage
	}
	return s
}

func (t *table) snapshot() (x index, size int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.index, t.size
}

func (t *table) writeLoop(ctx context.Context) {
	for {
		select {
		case <-t.changed:
		case <-ctx.Done():
			return
		}
		select {
		case <-time.After(writeDelay):
		case <-t.urgent:
		case <-ctx.Done():
		}
		t.flush()
	}
}

// flush saves pending changes. If that fails, the queued rows become a gap.
func (t *table) flush() {
	t.io.Lock()
	defer t.io.Unlock()
	t.mu.Lock()
	blocks, dirty, now := t.queue.Drain(), t.dirty, time.Now()
	t.dirty = false
	if t.running {
		t.history.Alive = now
	}
	t.mu.Unlock()
	if !dirty {
		return
	}
	defer sink.Recycle(blocks)
	err := t.accessLocked(func() error { return t.insert(blocks) })

	t.mu.Lock()
	defer t.mu.Unlock()
	for _, b := range blocks {
		t.stats.Pending -= uint64(b.Len)
		if err != nil {
			t.dropLocked(b, CauseWrite)
		} else {
			t.stats.Written += uint64(b.Len)
		}
	}
	t.queuedAt = now
	if err == nil && t.stats.Err != nil {
		t.logger.Info("row store recovered")
		t.stats.Err = nil
	}
	signal(t.store.grown)
}

// access is like accessLocked, but acquires t.io.
func (t *table) access(use func() error) error {
	t.io.Lock()
	defer t.io.Unlock()
	return t.accessLocked(use)
}

// The remaining methods require t.io.

func (t *table) insert(blocks []rowset.Block) error {
	x := t.index
	_, now, _ := t.store.clock.now()
	var packed []storedBlock
	for _, b := range blocks {
		first := x.add(b)
		for _, parts := range groupParts(t.splitter.split(b, now)) {
			stored := t.store.codec.pack(parts, first, now)
			packed, first = append(packed, stored), first+stored.count
		}
	}
	return t.commit(x, edit{added: packed})
}

// An edit is a change of the stored blocks, with the gaps that it leaves.
type edit struct {
	removed, added []storedBlock
	gaps           []Gap
}

// stateWith returns the state to save for an index and additional gaps.
func (t *table) stateWith(x index, gaps []Gap) state {
	t.mu.Lock()
	h := t.history
	h.Gaps = slices.Clone(h.Gaps)
	t.mu.Unlock()
	h.add(gaps...)
	return state{Index: x, History: h}
}

// commit saves e together with an index in which its new rows have IDs.
func (t *table) commit(x index, e edit) error {
	x.count(e.removed, e.added)
	s := t.stateWith(x, e.gaps)
	if err := t.db.commit(&s, e.removed, e.added); err != nil {
		return err
	}
	size, _ := t.db.size() // the next commit corrects a failure
	t.mu.Lock()
	defer t.mu.Unlock()
	t.index, t.size = s.Index, size
	t.history.add(e.gaps...)
	if !t.isExported() {
		// An export that is enabled later has not missed the rows that are gone by then.
		t.dirty = t.dirty || t.index.Exported < t.index.First
		t.index.Exported = max(t.index.Exported, t.index.First)
	}
	return nil
}

// accessLocked calls use with t.db open. If the database is damaged, it replaces the file
// and calls use again. Other errors stay in the status until a write succeeds.
func (t *table) accessLocked(use func() error) error {
	if t.closed {
		return errClosed
	}
	err := t.attempt(use)
	if isDamaged(err) {
		t.logger.Error("replacing damaged row database", "path", t.path, "err", err)
		if err = t.replaceDamaged(); err == nil {
			err = t.attempt(use)
		}
	}
	if err == nil {
		return nil
	}
	err = fmt.Errorf("%s: %w", t.path, err)
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.stats.Err == nil {
		t.logger.Error("row store failed", "err", err)
	}
	t.stats.Err, t.dirty = err, true
	return err
}

func (t *table) attempt(use func() error) (err error) {
	// The SQLite library panics when it runs out of memory.
	defer panics.Recover(func(panicked error) { err = errors.Join(panicked, t.closeDatabase()) })
	if err := t.open(); err != nil {
		return err
	}
	if err := t.load(t.db); err != nil {
		return err
	}
	return use()
}

// open opens t.db unless it is open.
func (t *table) open() (err error) {
	if t.db != nil {
		return nil
	}
	settings := normalSQL
	if t.isExported() {
		settings = durableSQL
	}
	t.db, err = openDatabase(t.path, settings)
	return err
}

// load reads the saved state, unless t has it. If earlier attempts failed, the module may
// already have a history in memory.
func (t *table) load(db *database) error {
	if t.index.ID != uuid.Nil {
		return nil
	}
	saved, err := db.readState()
	if err != nil {
		return err
	}
	size, err := db.size()
	if err != nil {
		return err
	}
	saved = cmp.Or(saved, &state{Index: index{Position: Position{ID: uuid.New(), First: 1, Next: 1, Exported: 1}}})
	t.mu.Lock()
	defer t.mu.Unlock()
	t.index, t.size = saved.Index, size
	t.history.add(saved.History.Gaps...)
	t.history.Owner = cmp.Or(saved.History.Owner, t.history.Owner)
	t.history.Started = cmp.Or(saved.History.Started, t.history.Started)
	if t.history.Alive.IsZero() {
		t.history.Alive, t.history.StopCause = saved.History.Alive, saved.History.StopCause
	}
	return nil
}

// discard deletes all stored rows by removing the files, which works on a full disk.
// Row IDs continue, so that an export can count the rows that it missed.
func (t *table) discard() (rows uint64, err error) {
	_ = t.closeDatabase() // the content no longer matters
	if err := errors.Join(removeDatabase(t.path+asideSuffix), removeDatabase(t.path)); err != nil {
		return 0, err
	}
	t.update(func() {
		now := time.Now()
		rows, t.size = t.index.Rows, 0
		t.index = t.index.withoutRows()
		t.index.trim(t.index.Next)
		t.history.Gaps = []Gap{{Cause: CausePurged, From: now.Add(-t.store.opts.Age), To: now, Rows: rows}}
	})
	return rows, nil
}

func (t *table) closeDatabase() error {
	db := t.db
	if db == nil {
		return nil
	}
	t.db = nil
	return db.Close()
}
