package carrier

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/notify"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel/flow"
)

// Defaults for the fields of [Config].
const (
	DefaultResumeTimeout = 30 * time.Second
	DefaultMaxStreams    = 16384
)

// Config holds the settings that clients and nodes share.
type Config struct {
	// TLS must authenticate the peer with a trivet certificate.
	TLS *tls.Config
	// Recheck, if not nil, is called periodically with the peer's certificates and must not
	// block. An error with pki.ReasonExpired closes the carrier, so that streams resume
	// with a renewed certificate. Any other error resets them.
	Recheck func([]*x509.Certificate) error
	// Handle is called in a new goroutine for each stream that the peer opens, and
	// takes ownership of it. ctx is canceled by Close, which waits for Handle to
	// return. If Handle is nil, such streams are rejected.
	Handle func(ctx context.Context, st *Stream)
	// Budget is normally shared by the whole process. Each peer's identity has its own shares of it.
	Budget *flow.Budget
	// Admit, if not nil, is called for each stream that the peer opens, and rejects it by
	// returning an error. It must not block.
	Admit  func() error
	Logger *slog.Logger
	// MaxStreams limits the streams that a peer has open in one mux. Further ones wait.
	MaxStreams int
	// ResumeTimeout is how long streams survive without a carrier.
	ResumeTimeout time.Duration
}

// Stats describes a Client or a Node.
type Stats struct {
	// Carriers and Streams are current counts.
	Carriers, Streams int
	// Opened, Rejected, Withdrawn and Resumed count streams since the start.
	Opened, Rejected, Withdrawn, Resumed uint64
	// Violations counts muxes ended by a protocol violation.
	Violations uint64
	// Out counts payload bytes sent to peers.
	Out uint64
}

// An endpoint holds the muxes of a Client or a Node. Its mutex is acquired after
// a mux's.
type endpoint struct {
	cfg    Config
	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	opened, rejected, withdrawn, resumed, out atomic.Uint64
	violations                                atomic.Uint64

	mu      sync.Mutex
	muxes   map[muxID]*mux
	byOwner map[string][]*mux // the same muxes
	changed notify.Signal     // a mux was added, removed, connected or disconnected
}

func (e *endpoint) init(cfg Config) {
	cfg.MaxStreams = cmp.Or(cfg.MaxStreams, DefaultMaxStreams)
	cfg.ResumeTimeout = cmp.Or(cfg.ResumeTimeout, DefaultResumeTimeout)
	cfg.TLS = cfg.TLS.Clone()
	cfg.TLS.DynamicRecordSizingDisabled = true // the pacer sizes writes
	e.cfg, e.muxes = cfg, map[muxID]*mux{}
	e.byOwner = map[string][]*mux{}
	e.ctx, e.cancel = context.WithCancel(context.Background())
}

// Close resets all streams, notifies the peers, and waits for all goroutines.
func (e *endpoint) Close() {
	e.mu.Lock()
	e.cancel() // under the lock, so that wg cannot grow from zero after this
	e.mu.Unlock()
	e.wg.Wait()
}

// removeLocked forgets m. It may be called repeatedly.
func (e *endpoint) removeLocked(m *mux) {
	if e.muxes[m.id] == m {
		delete(e.muxes, m.id)
	}
	owner := m.peer.Load().Owner
	e.byOwner[owner] = slices.DeleteFunc(e.byOwner[owner], func(other *mux) bool { return other == m })
	if len(e.byOwner[owner]) == 0 {
		delete(e.byOwner, owner)
	}
}

func (e *endpoint) listMuxes() []*mux {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.Collect(maps.Values(e.muxes))
}

// Flush waits until peers have acknowledged everything written so far, or their
// muxes have ended. Call it before Close so that finished streams lose no data.
func (e *endpoint) Flush(ctx context.Context) error {
	for _, m := range e.listMuxes() {
		if err := m.flush(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (m *mux) flush(ctx context.Context) error {
	if !m.lockUnlessAbandoned() {
		return nil
	}
	defer m.mu.Unlock()
	return m.waitLocked(ctx, func() bool { return m.err != nil || m.flow.Flushed() })
}

// Stats returns the current counters.
func (e *endpoint) Stats() Stats {
	stats := Stats{
		Opened: e.opened.Load(), Rejected: e.rejected.Load(), Withdrawn: e.withdrawn.Load(), Resumed: e.resumed.Load(),
		Violations: e.violations.Load(), Out: e.out.Load(),
	}
	for _, m := range e.listMuxes() {
		if !m.lockUnlessAbandoned() {
			continue
		}
		stats.Streams += m.flow.NumStreams()
		if m.link != nil {
			stats.Carriers++
		}
		m.mu.Unlock()
	}
	return stats
}

// StreamStats describes an open stream.
type StreamStats struct {
	Request *carrierv1.Open
	Began   time.Time
	// Path names the route of a client's carrier. It is empty while there is none.
	Path string
	// In and Out count payload bytes from and to the peer.
	In, Out uint64
	// Resumes counts changes of carrier.
	Resumes int
}
