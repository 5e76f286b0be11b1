package postgres

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"sync"
	"time"

	"trivet/internal/rows/pgdb"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
)

// Name identifies this sink in status reports and metrics.
const Name = "postgres"

const (
	// pollInterval is how often the store's positions, which are in memory, are checked.
	pollInterval = 200 * time.Millisecond
	// batchTimeout limits one batch, including the connection attempt.
	batchTimeout = 30 * time.Second
	// closeTimeout limits the last export. Modules do not run again until it is over.
	closeTimeout = time.Second
)

// Config configures a [Sink].
type Config struct {
	pgdb.Settings
	// Node is the value of the node column.
	Node string
	// Store must have been opened with [store.Options.Export].
	Store  *store.Store
	Logger *slog.Logger

	timeout time.Duration // overrides batchTimeout in tests
}

// A Sink exports every module in a store, whether or not it is running.
type Sink struct {
	cfg     Config
	pool    *pool
	closing chan struct{}
	abort   context.CancelFunc
	done    chan struct{}

	mu        sync.Mutex
	exporters map[string]*exporter // guarded by mu; by module
}

// New starts a Sink without waiting for the database. The caller must close the Sink
// before the store.
func New(cfg Config) *Sink {
	cfg.timeout = cmp.Or(cfg.timeout, batchTimeout)
	ctx, abort := context.WithCancel(context.Background())
	s := &Sink{
		cfg: cfg, pool: newPool(cfg.Settings), closing: make(chan struct{}), abort: abort, done: make(chan struct{}),
		exporters: make(map[string]*exporter),
	}
	go s.run(ctx)
	return s
}

// Close tries briefly to export the pending rows, because the node may never return.
func (s *Sink) Close() {
	defer s.abort()
	defer time.AfterFunc(closeTimeout, s.abort).Stop()
	close(s.closing)
	<-s.done
}

// Name implements [sink.Sink].
func (*Sink) Name() string { return Name }

// Open implements [sink.Sink]. The rows come from the store, so it returns nil.
func (*Sink) Open(sink.Schema) sink.Table { return nil }

// Status implements [sink.Sink].
func (s *Sink) Status() map[string]sink.Status {
	all := make(map[string]sink.Status)
	for module, e := range s.syncExporters() {
		all[module] = e.status()
	}
	return all
}

func (s *Sink) run(ctx context.Context) {
	defer close(s.done)
	defer s.pool.closeIdle(0)
	var exports sync.WaitGroup
	defer exports.Wait()
	ticker := time.NewTicker(pollInterval)
	defer ticker.Stop()
	for closing := false; !closing; {
		select {
		case <-ticker.C:
			s.pool.closeIdle(idleTimeout)
		case <-s.closing:
			closing = true
			s.cfg.Store.Flush()
			exports.Wait()
		}
		for _, e := range s.syncExporters() {
			if e.claim() {
				exports.Go(func() { e.run(ctx) })
			}
		}
	}
}

// syncExporters returns an exporter for each module that is now in the store.
func (s *Sink) syncExporters() map[string]*exporter {
	s.mu.Lock()
	defer s.mu.Unlock()
	logs := s.cfg.Store.Logs()
	maps.DeleteFunc(s.exporters, func(module string, e *exporter) bool { return logs[module] != e.log })
	for module, log := range logs {
		// Without columns, the store has not written or read the module yet.
		if columns, _ := log.Version(0); s.exporters[module] == nil && columns != nil {
			s.exporters[module] = newExporter(s, module, log)
		}
	}
	return maps.Clone(s.exporters)
}
