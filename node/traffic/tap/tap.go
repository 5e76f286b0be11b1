//go:build linux

package tap

import (
	"context"
	"net"
	"sync/atomic"
	"time"

	"trivet/internal/http/httpcatch"
	"trivet/internal/http/httpfilter"
	"trivet/internal/http/httpwatch"
	"trivet/internal/runtime/panics"
	"trivet/node/traffic/sniff"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// Limits of the copies that are on their way to the owner of one Tap. Further ones are dropped.
const (
	maxCopies    = 1024
	maxCopyBytes = 64 << 20
	// linger is how long a copy may take after its original has ended.
	linger = 30 * time.Second
)

// A Tap is a catch or a wiretap.
type Tap struct {
	// Filter is nil for all requests.
	Filter *httpfilter.Filter
	// Catch is nil for a wiretap.
	Catch *httpcatch.Condition
	Owner Owner

	copies atomic.Int64
	bytes  budget
}

// A Loss is the reason for which a tap misses something. The values are reported to clients.
type Loss string

// Losses.
const (
	// PacketsDropped counts packets for which the Source had no room.
	PacketsDropped Loss = "packets_dropped"
	// Unread counts requests that had a gap, or could not be parsed. A gap may hide more.
	Unread Loss = "unread"
	// Unpaired counts requests whose response cannot be told from that of another.
	Unpaired Loss = "unpaired"
	// CopyDropped counts the requests or connections that were selected, and not delivered.
	CopyDropped Loss = "copy_dropped"
)

// An Owner receives the results of a Tap. Its methods are called concurrently, and only those with a
// context may block.
type Owner interface {
	// Dial returns the connection for one copy of a wiretap, which ends with ctx at the latest.
	Dial(ctx context.Context, c sniff.Conn) (net.Conn, error)
	// Send delivers an exchange that a catch has selected. The parts are in the order of the header's.
	Send(ctx context.Context, header *carrierv1.Caught, parts [][]byte) error
	// CountRequest is called for each request that a wiretap selects.
	CountRequest()
	CountLoss(cause Loss, n uint64)
	// ReportUnsearched is called for each response that may have a catch's text in a part that could
	// not be searched.
	ReportUnsearched()
	// ReportObstacle is called for each connection whose requests the Tap cannot see.
	ReportObstacle(httpwatch.Obstacle)
}

// copiesConnections reports whether t wants the input of connections, whatever it is.
func (t *Tap) copiesConnections() bool { return t.Catch == nil && t.Filter == nil }

// A budget counts bytes of memory.
type budget struct{ used atomic.Int64 }

// reserve counts n more bytes, unless that would exceed limit.
func (b *budget) reserve(n int, limit int64) bool {
	if b.used.Add(int64(n)) <= limit {
		return true
	}
	b.release(n)
	return false
}

func (b *budget) release(n int) { b.used.Add(int64(-n)) }

// startCopy runs deliver in the background and then calls done. If t has too many copies, it calls
// only done. A copy that is not delivered is counted.
func (r *Reader) startCopy(t *Tap, deliver func() error, done func()) {
	finish := func(delivered bool) {
		done()
		t.copies.Add(-1)
		if !delivered {
			t.Owner.CountLoss(CopyDropped, 1)
		}
	}
	if t.copies.Add(1) > maxCopies {
		finish(false)
		return
	}
	r.workers.Go(func() { finish(panics.Try(deliver) == nil) })
}
