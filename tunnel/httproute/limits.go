package httproute

import (
	"context"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/fairshare"
	"trivet/internal/http/http1"
	"trivet/tunnel"
)

// HeadTimeout is how long the router waits for the rest of an HTTP/1 head, or for the first
// request of an HTTP/2 connection. It then lets the default destination see the caller, so that
// the destination's own timeouts apply.
const HeadTimeout = 2 * time.Second

// Estimates of CPU time.
const (
	requestWork = 20 * time.Microsecond
	streamWork  = 60 * time.Microsecond
	frameWork   = 2 * time.Microsecond
	// streamVisitWork is for applying a frame of the connection to one of its streams.
	streamVisitWork = 50 * time.Nanosecond
	// For HTTP/1, readWork is for a read, lineWork for a line of a head or of chunk framing, and
	// responseWork for passing on a response's head, of which a request can have any number.
	readWork, lineWork, responseWork = 2 * time.Microsecond, 50 * time.Nanosecond, 3 * time.Microsecond
	// rescanByteWork is for a byte of an incomplete head, which is examined again after each read.
	rescanByteWork = 3 * time.Nanosecond
	// minCharge is the least work that is worth the lock of an account.
	minCharge = 200 * time.Microsecond
	// tapWork is for offering a request to one tap.
	tapWork = 2 * time.Microsecond
	// copyWork is for starting a copy, chunkWork for passing some bytes on to it, and
	// copiedByteWork for each of those bytes.
	copyWork, chunkWork, copiedByteWork = 50 * time.Microsecond, 2 * time.Microsecond, time.Nanosecond
	// visitWork is for offering some bytes to one tap, even if that has given up the copy.
	visitWork = 30 * time.Nanosecond
	// headByteWork is for a byte of a head. One of a compressed head can stand for many.
	headByteWork, compressedByteWork = 5 * time.Nanosecond, 50 * time.Nanosecond
)

// freeTaps is the number of taps whose visitWork is not worth charging.
const freeTaps = 16

// totalWork returns the CPU time for making d and for starting its copies.
func (d Decision) totalWork() time.Duration { return d.Work + time.Duration(len(d.Taps))*tapWork }

// A readerMeter charges an account for the memory and the CPU time of one [http1.Reader].
type readerMeter struct {
	account *fairshare.Account
	held    bool
	unpaid  time.Duration
}

// meterReader makes account pay for r. The caller must call Shrink when it is done with r.
func meterReader(r *http1.Reader, account *fairshare.Account) *readerMeter {
	m := &readerMeter{account: account}
	r.Memory = m
	r.BeforeRead = func(lines, buffered int) { m.spend(estimateRead(lines, buffered)) }
	return m
}

// estimateRead returns the CPU time for the arguments of [http1.Reader.BeforeRead].
func estimateRead(lines, buffered int) time.Duration {
	return readWork + time.Duration(lines)*lineWork + time.Duration(buffered)*rescanByteWork
}

func (m *readerMeter) spend(work time.Duration) {
	m.unpaid += work
	if m.unpaid >= minCharge {
		m.account.Spend(m.unpaid)
		m.unpaid = 0
	}
}

func (m *readerMeter) Grow() bool {
	m.held = m.account.Take(fairshare.Bytes(http1.MaxHead), fairshare.Normal)
	return m.held
}

// Shrink is idempotent.
func (m *readerMeter) Shrink() {
	if m.held {
		m.held = false
		m.account.Give(fairshare.Bytes(http1.MaxHead))
	}
}

// A callerInput reads from the caller, and shows when that has to be waited for.
type callerInput struct {
	io.Reader
	// beforeRead may be nil. It belongs to the reading goroutine.
	beforeRead func()
	// progress is odd during a read, and changes with each.
	progress atomic.Uint64
}

func (in *callerInput) Read(p []byte) (int, error) {
	if in.beforeRead != nil {
		in.beforeRead()
	}
	in.progress.Add(1)
	defer in.progress.Add(1)
	return in.Reader.Read(p)
}

// watchStalls calls check once per Options.StallTimeout until stop is called.
func (s *session) watchStalls(check func()) (stop func()) {
	if s.opts.StallTimeout == 0 {
		return func() {}
	}
	var mu sync.Mutex
	var timer *time.Timer
	mu.Lock()
	defer mu.Unlock()
	timer = time.AfterFunc(s.opts.StallTimeout, func() {
		mu.Lock()
		defer mu.Unlock()
		if timer != nil {
			check()
			timer.Reset(s.opts.StallTimeout)
		}
	})
	return func() {
		mu.Lock()
		defer mu.Unlock()
		timer.Stop()
		timer = nil
	}
}

func (s *session) splice(ctx context.Context, caller, server net.Conn) {
	tunnel.SpliceWithin(ctx, caller, server, tunnel.SpliceLimits{HalfClosed: s.opts.StallTimeout})
}
