package sqlite

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/ncruces/go-sqlite3"

	"trivet/node/module/sink"
)

// Default retention limits.
const (
	DefaultBytes = 256 << 20
	DefaultAge   = 24 * time.Hour
)

// Name identifies this sink in a [sink.Router] and in metrics.
const Name = "sqlite"

// busyTimeout is how long a connection waits for a database lock.
const busyTimeout = 5 * time.Second

// Options configures a [Store]. Only Logger is required.
type Options struct {
	// Bytes limits the size of the database.
	Bytes int64
	// Age limits the age of rows.
	Age time.Duration
	// Query runs user queries. The default is [QueryFile].
	Query  QueryFunc
	Logger *slog.Logger

	walBytes int64 // overrides maxWALBytes in tests
}

// A Store is a [sink.Sink] backed by a SQLite database. It is safe for concurrent use.
type Store struct {
	path string
	opts Options

	mu        sync.Mutex
	db        *sqlite3.Conn           // guarded by mu
	schemas   map[string]*sink.Schema // guarded by mu; the last one applied to each table
	rowCounts map[string]int64        // guarded by mu; by module
}

// rangesSchema records the row IDs and time of each batch. lost is the number of
// rows dropped before it.
const rangesSchema = `
CREATE TABLE IF NOT EXISTS trivet_ranges (
	module TEXT NOT NULL, first INTEGER NOT NULL, last INTEGER NOT NULL,
	began INTEGER NOT NULL, ended INTEGER NOT NULL, lost INTEGER NOT NULL,
	PRIMARY KEY (module, first)
) WITHOUT ROWID`

// Open opens or creates the database at path. A corrupt database is renamed and
// replaced so that it cannot prevent modules from running.
func Open(path string, opts Options) (*Store, error) {
	opts.Bytes = cmp.Or(opts.Bytes, DefaultBytes)
	opts.Age = cmp.Or(opts.Age, DefaultAge)
	opts.walBytes = cmp.Or(opts.walBytes, maxWALBytes)
	if opts.Query == nil {
		opts.Query = QueryFile
	}
	db, err := open(path)
	if errors.Is(err, sqlite3.NOTADB) || errors.Is(err, sqlite3.CORRUPT) {
		opts.Logger.Warn("row database is corrupt; moving it aside", "path", path, "err", err)
		for _, suffix := range []string{"", "-wal", "-shm"} {
			if err := os.Rename(path+suffix, path+".damaged"+suffix); err != nil && !errors.Is(err, os.ErrNotExist) {
				return nil, err
			}
		}
		db, err = open(path)
	}
	if err != nil {
		return nil, fmt.Errorf("open %s: %w", path, err)
	}
	s := &Store{path: path, opts: opts, db: db, schemas: make(map[string]*sink.Schema)}
	if s.rowCounts, err = countRows(db); err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return s, nil
}

func open(path string) (*sqlite3.Conn, error) {
	db, err := sqlite3.OpenFlags(path, sqlite3.OPEN_READWRITE|sqlite3.OPEN_CREATE)
	if err != nil {
		return nil, err
	}
	err = db.BusyTimeout(busyTimeout)
	for _, sql := range []string{
		"PRAGMA auto_vacuum = INCREMENTAL", "PRAGMA journal_mode = WAL",
		"PRAGMA synchronous = OFF", // losing rows in a machine crash is acceptable
		rangesSchema,
	} {
		err = cmp.Or(err, db.Exec(sql))
	}
	if err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return db, nil
}

// Close closes the database.
func (s *Store) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.db.Close()
}

// Prune deletes expired rows. While the database is too large, it also deletes the
// oldest rows of the largest module, so a noisy module evicts only its own rows.
func (s *Store) Prune() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for deleted := true; deleted; {
		size, err := s.queryInt("SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, pragma_page_size")
		if err != nil {
			return err
		}
		where := fmt.Sprintf("ended < %d", time.Now().Add(-s.opts.Age).UnixMilli())
		if size > s.opts.Bytes {
			largest := ""
			for name, n := range s.rowCounts {
				if n > s.rowCounts[largest] {
					largest = name
				}
			}
			where = "module = " + sqlite3.Quote(largest)
		}
		if deleted, err = s.deleteOldest(where); err != nil {
			return err
		}
	}
	return s.db.Exec("PRAGMA incremental_vacuum")
}

// countRows returns the number of stored rows per module.
func countRows(db *sqlite3.Conn) (map[string]int64, error) {
	rowCounts := make(map[string]int64)
	stmt, _, err := db.Prepare("SELECT module, sum(last - first + 1) FROM trivet_ranges GROUP BY module")
	if err != nil {
		return nil, err
	}
	for stmt.Step() {
		rowCounts[stmt.ColumnText(0)] = stmt.ColumnInt64(1)
	}
	return rowCounts, errors.Join(stmt.Err(), stmt.Close())
}

func (s *Store) queryInt(sql string) (int64, error) {
	stmt, _, err := s.db.Prepare(sql)
	if err != nil {
		return 0, err
	}
	defer stmt.Close()
	if !stmt.Step() {
		return 0, cmp.Or(stmt.Err(), errors.New("query returned no rows"))
	}
	return stmt.ColumnInt64(0), nil
}

// deleteOldest deletes the oldest range that matches a SQL condition and reports
// whether there was one.
func (s *Store) deleteOldest(where string) (deleted bool, err error) {
	stmt, _, err := s.db.Prepare("SELECT module, first, last FROM trivet_ranges WHERE " + where + " ORDER BY ended LIMIT 1")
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
		s.rowCounts[module] -= last - first + 1
	}
	return true, err
}
