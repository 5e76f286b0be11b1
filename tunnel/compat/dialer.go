package compat

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/tunnel"
)

const (
	// dialTimeout is for clients that name none; published ones ask for as much.
	dialTimeout = 3 * time.Second
	// maxDial bounds what they may ask for.
	maxDial = 30 * time.Second
	// rejectTime is how long a rejection may take to get through.
	rejectTime = time.Second
)

// Dialer reaches targets for those at the other ends of tunnels, a bounded
// number at a time. Who may get where is decided before it is asked. Its methods
// may be called from any goroutine.
type Dialer struct {
	// MaxOpen is the bound; zero means MaxDialled.
	MaxOpen int64
	// Idle ends connections on which nothing moves.
	Idle tunnel.IdleLimits

	counters                 tunnel.Counters
	open                     atomic.Int64
	reached, failed, refused atomic.Uint64
}

// DialerStats are totals since the start; Open is the number of connections now.
type DialerStats struct {
	Open                     int64
	Reached, Failed, Refused uint64
	// FromPeers and ToPeers count bytes.
	FromPeers, ToPeers uint64
}

// Stats returns the counters.
func (d *Dialer) Stats() DialerStats {
	return DialerStats{
		Open: d.open.Load(), Reached: d.reached.Load(), Failed: d.failed.Load(), Refused: d.refused.Load(),
		FromPeers: d.counters.In.Load(), ToPeers: d.counters.Out.Load(),
	}
}

// Refuse rejects a dial that is not to be made, and returns why, for the handler
// of the stream to return.
func (d *Dialer) Refuse(s Stream, why error) error {
	d.refused.Add(1)
	return reject(s, why)
}

// Serve dials what the tunnel names, after the handshake, and carries bytes until
// the connection has ended. Its error is for the handler to return, if the
// stream has one.
func (d *Dialer) Serve(ctx context.Context, s Stream, side Side, info StreamInfo, dial tunnel.DialFunc) error {
	limit := d.MaxOpen
	if limit == 0 {
		limit = tunnel.MaxDialled
	}
	defer d.open.Add(-1)
	if d.open.Add(1) > limit {
		return d.Refuse(s, errs.New(codes.ResourceExhausted, tunnel.ReasonDialsFull, "%d connections for clients are open here", limit).
			WithHint("use another server or agent").WithRetry(time.Second))
	}
	timeout := info.DialTimeout
	if timeout <= 0 {
		timeout = dialTimeout
	}
	dctx, cancel := context.WithTimeout(ctx, min(timeout, maxDial))
	conn, err := dial(dctx, info.ConnID.Protocol().String(), info.ConnID.Destination().String())
	cancel()
	if err != nil {
		d.failed.Add(1)
		return reject(s, errs.New(codes.Unavailable, tunnel.ReasonRejected, "%s was not reached: %w", info.ConnID.Destination(), err))
	}
	d.reached.Add(1)
	if err := s.Send(NewDialOK()); err != nil {
		_ = conn.Close() // unused, nothing to lose
		return err
	}
	p := info.ConnID.Protocol()
	_, err = Serve(ctx, s, side, conn, Options{Datagram: p == tunnel.UDP, Idle: d.Idle.Of(p), Counters: &d.counters})
	return err
}

// reject says DialReject and returns why. The end of a handler lets it through;
// an opener has to see to that.
func reject(s Stream, why error) error {
	if c, ok := s.(*ClientStream); ok {
		c.Reject()
		return why
	}
	if err := s.Send(NewDialReject()); err != nil {
		return err
	}
	return why
}

// Reject says DialReject and waits, for a moment, until it has got through:
// ending the stream at once would throw it away. After that the stream is of no
// use.
func (s *ClientStream) Reject() {
	if s.Send(NewDialReject()) != nil || s.CloseSend() != nil {
		return
	}
	abort := time.AfterFunc(rejectTime, s.Abort)
	defer abort.Stop()
	for {
		if _, err := s.Recv(); err != nil {
			return
		}
	}
}
