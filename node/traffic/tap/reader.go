//go:build linux

package tap

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/http/httpwatch"
	"trivet/internal/sys/sockdiag"
	"trivet/node/traffic/sniff"
)

const (
	// maxBytes bounds the memory for a Reader's connections and undecided exchanges. Parts beyond
	// largePart bytes leave the last quarter to smaller ones.
	maxBytes, maxLargeBytes, largePart = 96 << 20, maxBytes / 4 * 3, 64 << 10
	// maxLookups bounds each kind of question to the kernel per [sniff.AdvanceInterval].
	maxLookups = 32
	// maxHeard bounds the addresses that [Reader.HasHeard] knows.
	maxHeard = 4096
)

// A Source has the copies of a port's connections.
type Source interface {
	// Run is like [sniff.Capture.Run].
	Run(context.Context, sniff.Handler) error
	// Inspect returns the socket from which the server reads a connection. It must be called by the Handler.
	Inspect(sniff.Conn) (sockdiag.Socket, error)
	Close()
}

// Probes recognizes the health probes of a port.
type Probes interface {
	// IsProbeConn reports whether a connection is a probe, or cannot be told from one.
	IsProbeConn(sniff.Conn) bool
	// MayCarryProbes reports whether a connection needs IsProbeRequest and IsProbeTLS.
	MayCarryProbes(caller, server netip.AddrPort) bool
	IsProbeRequest(req *http1.Request, caller, server netip.AddrPort) bool
	IsProbeTLS(caller, server netip.AddrPort) bool
}

// Config configures a [Reader]. Its functions must not block.
type Config struct {
	Source Source
	// Taps returns the taps for a request that begins now. The result must not change.
	Taps   func() []*Tap
	Probes Probes
	// IsShortOfMemory reports whether the process needs its memory for other work.
	IsShortOfMemory func() bool
	// OnHTTP is called at the first request, and OnStatus when the [Status] has changed.
	OnHTTP, OnStatus func()
}

// A Status counts the open connections on which a Reader misses requests.
type Status struct {
	// HTTP2 and Unknown count those with [httpwatch.MidHTTP2] and [httpwatch.MidUnknown].
	HTTP2, Unknown int
	// Unpaired counts those that a wiretap can read, but not a catch.
	Unpaired int
}

// An UnreadConn is a connection that a [Status] counts as HTTP2 or, if IsHTTP2 is not set, as Unpaired.
type UnreadConn struct {
	Caller, Server netip.AddrPort
	IsHTTP2        bool
}

// A Reader serves the taps of one port.
type Reader struct {
	cfg    Config
	status atomic.Pointer[Status]
	unread atomic.Pointer[[]UnreadConn]
	// heard has a key for each netip.Addr with an older connection that has carried data.
	heard   sync.Map
	workers sync.WaitGroup
	bytes   budget

	// The remaining fields belong to the goroutine of Run.
	ctx context.Context
	// exchanges holds those in progress at their index, and free lists the others.
	exchanges, free []*exchange
	// troubled holds the connections that have an obstacle or an uncertain pairing.
	troubled map[*conn]struct{}
	// request is the head that is being matched.
	request http1.Request
	// now is the time of the latest packet, checked that of the last periodic check, and dropped
	// the time until which packets may have been lost.
	now, checked, dropped time.Time
	sawHTTP               bool
	heardCount            int
}

// NewReader returns a Reader that has yet to run.
func NewReader(cfg Config) *Reader {
	r := &Reader{cfg: cfg, troubled: map[*conn]struct{}{}}
	r.status.Store(new(Status))
	r.unread.Store(new([]UnreadConn))
	return r
}

// Status returns the latest status. It may be called at any time.
func (r *Reader) Status() Status { return *r.status.Load() }

// ListUnread returns the connections that the Reader could follow if they were new. It may be called
// at any time, and the result must not be modified.
func (r *Reader) ListUnread() []UnreadConn { return *r.unread.Load() }

// HasHeard reports whether an older connection from an address has carried data. It may be called at any time.
func (r *Reader) HasHeard(caller netip.Addr) bool {
	_, heard := r.heard.Load(caller)
	return heard
}

func (r *Reader) noteHeard(caller netip.Addr) {
	if r.heardCount == maxHeard {
		return
	}
	if _, isKnown := r.heard.LoadOrStore(caller, nil); !isKnown {
		r.heardCount++
	}
}

// Run reads the Source until ctx is done or it fails, and then gives up the copies that are on their
// way. It may be called once.
func (r *Reader) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer r.workers.Wait()
	defer cancel()
	r.ctx = ctx
	return r.cfg.Source.Run(ctx, handler{r})
}

// handler keeps the methods of a [sniff.Handler] out of the Reader's API.
type handler struct{ *Reader }

func (h handler) Accept(c sniff.Conn) sniff.Stream {
	if h.cfg.Probes.IsProbeConn(c) {
		return nil
	}
	return h.newConn(c)
}

func (h handler) Advance(p sniff.Progress) {
	r := h.Reader
	r.now = p.Time
	if p.Dropped > 0 {
		r.dropped = time.Now()
		countLoss(r.cfg.Taps(), PacketsDropped, p.Dropped)
	}
	if p.Time.Sub(r.checked).Abs() < sniff.AdvanceInterval/2 {
		return
	}
	r.checked = p.Time
	for _, x := range r.exchanges {
		if x.conn != nil && !r.now.Before(x.checkAt) {
			x.checkUnfinished()
		}
	}
	r.checkTroubled()
}

// checkTroubled looks for evidence about the pairings, and publishes the status.
func (r *Reader) checkTroubled() {
	var status Status
	var unread []UnreadConn
	lookups := maxLookups
	for c := range r.troubled {
		c.mirror.Advance(r.now)
		if c.needsSample() && lookups > 0 {
			lookups--
			c.sample()
		}
		c.settle()
		switch {
		case c.obstacle == httpwatch.MidHTTP2:
			status.HTTP2++
			unread = append(unread, UnreadConn{Caller: c.Caller, Server: c.Server, IsHTTP2: true})
		case c.obstacle == httpwatch.MidUnknown:
			status.Unknown++
		case c.unpaired:
			status.Unpaired++
			unread = append(unread, UnreadConn{Caller: c.Caller, Server: c.Server})
		}
	}
	slices.SortFunc(unread, func(a, b UnreadConn) int { return a.Caller.Compare(b.Caller) })
	if status != r.Status() || !slices.Equal(unread, r.ListUnread()) {
		r.unread.Store(&unread)
		r.status.Store(&status)
		r.cfg.OnStatus()
	}
}

// reserve counts n more bytes of the Reader's memory, for a part that grows to size bytes.
func (r *Reader) reserve(n, size int) bool {
	if size > largePart {
		return !r.cfg.IsShortOfMemory() && r.bytes.reserve(n, maxLargeBytes)
	}
	return r.bytes.reserve(n, maxBytes)
}

// reserveCopy counts n more bytes for a copy on its way to the owner of t.
func (r *Reader) reserveCopy(t *Tap, n int) bool {
	return !r.cfg.IsShortOfMemory() && t.bytes.reserve(n, maxCopyBytes)
}

func (r *Reader) listCatches() []*Tap {
	return slices.DeleteFunc(slices.Clone(r.cfg.Taps()), func(t *Tap) bool { return t.Catch == nil })
}

func countLoss(taps []*Tap, cause Loss, n uint64) {
	for _, t := range taps {
		t.Owner.CountLoss(cause, n)
	}
}
