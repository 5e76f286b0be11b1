package sqlite

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/ncruces/go-sqlite3"
)

// Defaults of Options.
const (
	DefaultBytes = 256 << 20
	DefaultAge   = 24 * time.Hour
)

const (
	// queueBytes bounds the rows that wait to be written.
	queueBytes = 8 << 20
	// writeEvery is how long rows wait at most, so that many go into one transaction.
	writeEvery = 250 * time.Millisecond
	// busyFor is how long the writer waits for queries that have the file.
	busyFor = 5 * time.Second
)

// Options bound what is kept.
type Options struct {
	// Bytes is the size of the file, Age that of the oldest row.
	Bytes int64
	Age   time.Duration
	// Logger is told what goes wrong while rows are written.
	Logger *slog.Logger

	queue int // takes the place of queueBytes in tests
}

// Stats are totals since the start, of rows.
type Stats struct{ Written, Dropped uint64 }

// Store is the file. It is safe for concurrent use.
type Store struct {
	path string
	o    Options
	db   *sqlite3.Conn    // the writer's
	kept map[string]int64 // rows of each module; belongs to the writer
	wake chan struct{}
	stop context.CancelFunc
	done chan struct{}

	mu        sync.Mutex
	waiting   int                    // guarded by mu; bytes in all queues
	tables    map[string]*Table      // guarded by mu
	followers map[string][]*Follower // guarded by mu; by module
}

// schema has the ranges of rows that were written together. Rows that were dropped before a
// range count as lost.
const schema = `
CREATE TABLE IF NOT EXISTS trivet_ranges (
	module TEXT NOT NULL, first INTEGER NOT NULL, last INTEGER NOT NULL,
	began INTEGER NOT NULL, ended INTEGER NOT NULL, lost INTEGER NOT NULL,
	PRIMARY KEY (module, first)
) WITHOUT ROWID`

// Open opens the file or makes it. One that is damaged is put aside: rows are worth less
// than a node that works.
func Open(path string, o Options) (*Store, error) {
	o.Bytes, o.Age, o.queue = cmp.Or(o.Bytes, DefaultBytes), cmp.Or(o.Age, DefaultAge), cmp.Or(o.queue, queueBytes)
	db, err := open(path)
	if err != nil && (errors.Is(err, sqlite3.NOTADB) || errors.Is(err, sqlite3.CORRUPT)) {
		o.Logger.Warn("the file of rows is damaged; it is kept aside and a new one begun", "path", path, "err", err)
		for _, suffix := range []string{"", "-wal", "-shm"} {
			if err := os.Rename(path+suffix, path+".damaged"+suffix); err != nil && !errors.Is(err, os.ErrNotExist) {
				return nil, err
			}
		}
		db, err = open(path)
	}
	if err != nil {
		return nil, fmt.Errorf("open the file of rows %s: %w", path, err)
	}
	s := &Store{path: path, o: o, db: db, wake: make(chan struct{}, 1), done: make(chan struct{}), tables: make(map[string]*Table), followers: make(map[string][]*Follower)}
	if s.kept, err = countRows(db); err != nil {
		return nil, errors.Join(err, db.Close())
	}
	ctx, stop := context.WithCancel(context.Background())
	s.stop = stop
	go s.run(ctx)
	return s, nil
}

func open(path string) (*sqlite3.Conn, error) {
	db, err := sqlite3.OpenFlags(path, sqlite3.OPEN_READWRITE|sqlite3.OPEN_CREATE)
	if err != nil {
		return nil, err
	}
	err = db.BusyTimeout(busyFor)
	for _, sql := range []string{
		"PRAGMA auto_vacuum = INCREMENTAL", "PRAGMA journal_mode = WAL",
		"PRAGMA synchronous = OFF", // a crash of the machine may cost rows
		schema,
	} {
		err = cmp.Or(err, db.Exec(sql))
	}
	if err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return db, nil
}

// Close writes what waits, and closes the file.
func (s *Store) Close() error {
	s.stop()
	<-s.done
	return s.db.Close()
}

// Stats returns the counters, by module.
func (s *Store) Stats() map[string]Stats {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := make(map[string]Stats, len(s.tables))
	for name, t := range s.tables {
		out[name] = t.stats
	}
	return out
}

// run writes until ctx ends, and what is left then.
func (s *Store) run(ctx context.Context) {
	defer close(s.done)
	for ended := false; !ended; {
		select {
		case <-s.wake:
		case <-ctx.Done():
		}
		select {
		case <-time.After(writeEvery):
		case <-ctx.Done():
		}
		ended = ctx.Err() != nil // then nothing comes any more
		if err := s.write(); err != nil {
			s.o.Logger.Error("rows of modules were not written", "path", s.path, "err", err)
		}
	}
}

// write writes everything that waits, and makes room.
func (s *Store) write() error {
	s.mu.Lock()
	var all []batch
	for _, t := range s.tables {
		switch {
		case len(t.waiting) > 0:
			all = append(all, batch{t, t.waiting, t.lost})
			s.waiting -= len(t.waiting)
			t.waiting, t.lost = nil, 0
		case !t.made:
			all = append(all, batch{table: t})
		}
	}
	s.mu.Unlock()
	if len(all) == 0 {
		return nil
	}
	rows, err := s.insert(all)
	for i, n := range rows {
		s.kept[all[i].table.name] += int64(n)
	}
	now := time.Now().UnixMilli()
	s.mu.Lock()
	for i, b := range all {
		n := uint64(len(b.rows) / b.table.layout.Size)
		t := s.tables[b.table.name] // another version may have taken its place
		if err != nil {
			t.stats.Dropped += n
			t.lost += b.lost + n
		} else {
			t.stats.Written += rows[i]
		}
		if err == nil && n > 0 {
			t.wrote = now
		}
	}
	s.mu.Unlock()
	return errors.Join(err, s.makeRoom())
}

// insert writes batches in one transaction.
func (s *Store) insert(all []batch) (written []uint64, err error) {
	tx, err := s.db.BeginImmediate()
	if err != nil {
		return nil, err
	}
	defer tx.End(&err)
	for _, b := range all {
		n, err := b.insert(s.db)
		if err != nil {
			return nil, fmt.Errorf("module %s: %w", b.table.name, err)
		}
		written = append(written, n)
	}
	return written, nil
}

// makeRoom deletes what is too old, and the oldest of whoever has most while there is too much: a
// module that has too much to say costs others nothing.
func (s *Store) makeRoom() error {
	for gone := true; gone; {
		size, err := s.number("SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, pragma_page_size")
		if err != nil {
			return err
		}
		which := fmt.Sprintf("ended < %d", time.Now().Add(-s.o.Age).UnixMilli())
		if size > s.o.Bytes {
			most := ""
			for name, n := range s.kept {
				if n > s.kept[most] {
					most = name
				}
			}
			which = "module = " + sqlite3.Quote(most)
		}
		if gone, err = s.deleteOldest(which); err != nil {
			return err
		}
	}
	return s.db.Exec("PRAGMA incremental_vacuum")
}

// countRows returns how many rows each module has.
func countRows(db *sqlite3.Conn) (map[string]int64, error) {
	kept := make(map[string]int64)
	stmt, _, err := db.Prepare("SELECT module, sum(last - first + 1) FROM trivet_ranges GROUP BY module")
	if err != nil {
		return nil, err
	}
	for stmt.Step() {
		kept[stmt.ColumnText(0)] = stmt.ColumnInt64(1)
	}
	return kept, errors.Join(stmt.Err(), stmt.Close())
}

func (s *Store) number(sql string) (int64, error) {
	stmt, _, err := s.db.Prepare(sql)
	if err != nil {
		return 0, err
	}
	defer stmt.Close()
	if !stmt.Step() {
		return 0, cmp.Or(stmt.Err(), errors.New("no answer"))
	}
	return stmt.ColumnInt64(0), nil
}

// deleteOldest deletes the oldest of the ranges that are meant; gone tells whether there was one.
func (s *Store) deleteOldest(which string) (gone bool, err error) {
	stmt, _, err := s.db.Prepare("SELECT module, first, last FROM trivet_ranges WHERE " + which + " ORDER BY ended LIMIT 1")
	if err != nil {
		return false, err
	}
	if !stmt.Step() {
		return false, errors.Join(stmt.Err(), stmt.Close())
	}
	module, first, last := stmt.ColumnText(0), stmt.ColumnInt64(1), stmt.ColumnInt64(2)
	if err := stmt.Close(); err != nil {
		return false, err
	}
	tx := s.db.Begin()
	defer tx.End(&err)
	err = s.db.Exec(fmt.Sprintf("DELETE FROM %s WHERE rowid BETWEEN %d AND %d", sqlite3.QuoteIdentifier(module), first, last))
	err = cmp.Or(err, s.db.Exec(fmt.Sprintf("DELETE FROM trivet_ranges WHERE module = %s AND first = %d", sqlite3.Quote(module), first)))
	if err == nil {
		s.kept[module] -= last - first + 1
	}
	return true, err
}
