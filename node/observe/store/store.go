package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"trivet/node/observe/sink"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/rowset/requestcount"
)

// Name identifies this sink in status reports and metrics.
const Name = "sqlite"

// Default retention limits.
const (
	DefaultBytes = 256 << 20
	DefaultAge   = 24 * time.Hour
)

// fileSuffix follows the module name in the name of its database.
const fileSuffix = ".db"

// Options configures a [Store]. Only Logger is required.
type Options struct {
	// Bytes limits the total size of the databases.
	Bytes int64
	// Age limits how long rows are kept after they were written.
	Age time.Duration
	// Export must be set if rows are exported by ID. Every write then reaches the
	// disk before it becomes readable, so a power loss cannot reuse an exported ID.
	Export bool
	Logger *slog.Logger
}

// A Store is a [sink.Sink] that keeps rows in a directory. It is safe for
// concurrent use.
type Store struct {
	dir    string
	opts   Options
	codec  *codec
	clock  *retentionClock
	grown  chan struct{} // signaled after a write
	cancel context.CancelFunc
	pruner sync.WaitGroup

	mu      sync.Mutex
	tables  map[string]*table      // guarded by mu; by module
	desired *nodev1.DesiredModules // guarded by mu; the latest one
}

// Open opens or creates the store in dir, which no other Store may be using. A
// database that cannot be read is reported in the status of its module.
func Open(dir string, opts Options) (*Store, error) {
	opts.Bytes, opts.Age = cmp.Or(opts.Bytes, DefaultBytes), cmp.Or(opts.Age, DefaultAge)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("create row store: %w", err)
	}
	files, err := listFiles(dir)
	if err != nil {
		return nil, fmt.Errorf("open row store: %w", err)
	}
	codec, err := newCodec()
	if err != nil {
		return nil, err
	}
	lastUse := time.Now()
	if len(files) > 0 {
		lastUse = files[0].ModTime()
	}
	ctx, cancel := context.WithCancel(context.Background())
	s := &Store{
		dir:    dir,
		opts:   opts,
		codec:  codec,
		clock:  newRetentionClock(lastUse),
		grown:  make(chan struct{}, 1),
		cancel: cancel,
		tables: make(map[string]*table),
	}
	for _, file := range files {
		if module, ok := strings.CutSuffix(file.Name(), fileSuffix); ok {
			s.tables[module] = newTable(s, module, owner{})
			s.tables[module].expire() // also loads the file
		}
	}
	s.pruner.Go(func() { s.pruneLoop(ctx) })
	return s, nil
}

// listFiles returns the files in dir, starting with the one that was written last.
func listFiles(dir string) (files []fs.FileInfo, err error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		file, err := entry.Info()
		if err != nil {
			return nil, err
		}
		files = append(files, file)
	}
	slices.SortFunc(files, func(a, b fs.FileInfo) int { return b.ModTime().Compare(a.ModTime()) })
	return files, nil
}

// Close writes the queued rows and closes the databases.
func (s *Store) Close() error {
	s.cancel()
	s.pruner.Wait()
	tables := s.allTables()
	results := make([]error, len(tables))
	var wg sync.WaitGroup
	for i, t := range tables {
		wg.Go(func() { results[i] = t.shutDown() })
	}
	wg.Wait()
	return errors.Join(results...)
}

// Flush writes the queued rows. Failures appear in the status.
func (s *Store) Flush() {
	for _, t := range s.allTables() {
		t.flush()
	}
}

// Name implements [sink.Sink].
func (*Store) Name() string { return Name }

// Open implements [sink.Sink].
func (s *Store) Open(schema sink.Schema) sink.Table {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.tables[schema.Module]
	if t == nil {
		t = newTable(s, schema.Module, ownerIn(s.desired, schema.Module))
		s.tables[schema.Module] = t
	}
	t.begin(schema.Columns)
	return t
}

// Status implements [sink.Sink]. It leaves out the tables of counts, whose rows no module has produced.
func (s *Store) Status() map[string]sink.Status {
	all := make(map[string]sink.Status)
	for _, t := range s.allTables() {
		if !requestcount.IsTable(t.module) {
			all[t.module] = t.status()
		}
	}
	return all
}

// IsOverdue reports whether a row has waited so long that either the disk or the store does not work.
func (s *Store) IsOverdue() bool {
	return slices.ContainsFunc(s.allTables(), func(t *table) bool { return t.status().Lag > 10*writeDelay })
}

// Modules returns the names of the stored modules, sorted.
func (s *Store) Modules() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Keys(s.tables))
}

// table returns a module's table, or nil.
func (s *Store) table(module string) *table {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.tables[module]
}

func (s *Store) allTables() []*table {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.tables))
}

func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
