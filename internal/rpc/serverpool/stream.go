package serverpool

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/timing/retry"
)

const (
	// DrainGrace is how long a stream may outlive the retirement of its
	// connection, so that a draining server can flush queued messages.
	DrainGrace = 250 * time.Millisecond

	// A rejection, such as NotFound, is rarely specific to one server, so it
	// is retried more slowly and a few times before the stream moves.
	rejectedMinDelay    = 50 * time.Millisecond
	rejectedMaxDelay    = 5 * time.Second
	rejectionsPerServer = 3
)

// RunStream keeps a stream open until ctx is done or the pool is closed. fn
// opens the stream on conn and serves it. Whenever fn returns, RunStream logs
// the error under name, backs off, and calls fn again, rotating through the
// servers. The context of fn is canceled if its server dies, hangs or drains.
func (p *Pool) RunStream(ctx context.Context, name string, fn Func) {
	p.RunStreamNotify(ctx, name, fn, func(*Conn, error) {})
}

// RunStreamNotify is like [Pool.RunStream], but also calls notify after every
// failed attempt. Its connection is nil if no server was reachable.
func (p *Pool) RunStreamNotify(ctx context.Context, name string, fn Func, notify func(*Conn, error)) {
	var (
		conn   *Conn
		policy = newStreamPolicy()
		rotate = true
	)
	for ctx.Err() == nil {
		var err error
		if rotate || conn.broken() {
			conn, err = p.Next(ctx, conn)
		}
		if err == nil {
			start := time.Now()
			err = conn.use(func() error { return conn.serveStream(ctx, name, fn) })
			policy.resetIfStable(time.Since(start), err)
		}
		if ctx.Err() != nil || p.ctx.Err() != nil {
			return
		}
		notify(conn, err)
		if conn == nil {
			// The pool logs the outage and paces the dials.
			p.waitDialRound(ctx)
			rotate = true
			continue
		}
		p.cfg.Logger.Log(ctx, policy.logLevel(err), "stream disconnected; retrying",
			"stream", name, "server", conn.Server, "err", errs.From(err))
		var delay time.Duration
		delay, rotate = policy.next(err)
		if !conn.broken() {
			// The next server costs a handshake. After a broken connection, the pool has already waited.
			delay += p.ReconnectDelay()
		}
		if retry.Sleep(ctx, delay) != nil {
			return
		}
	}
}

// serveStream calls fn once and returns the reason it ended, which is never nil.
func (c *Conn) serveStream(ctx context.Context, name string, fn Func) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(c.active, func() { time.AfterFunc(DrainGrace, cancel) })()
	err := fn(ctx, c)
	if cause := c.Cause(); cause != nil {
		return cause
	}
	if err == nil || errors.Is(err, io.EOF) {
		return errs.Errorf(codes.Unavailable, "server %s closed the %s stream", c, name)
	}
	return err
}

// waitDialRound waits, during an outage, until the pool has tried the servers again.
func (p *Pool) waitDialRound(ctx context.Context) {
	p.mu.Lock()
	outage, changed := p.outage, p.changed.Next()
	p.mu.Unlock()
	if outage == nil {
		return
	}
	select {
	case <-changed:
	case <-ctx.Done():
	case <-p.ctx.Done():
	}
}

// streamPolicy decides how to handle the consecutive failures of one stream.
type streamPolicy struct {
	unavailable, rejected retry.Backoff
	rejections            int
	logged                map[codes.Code]bool
}

func newStreamPolicy() *streamPolicy {
	return &streamPolicy{
		rejected: retry.Backoff{Min: rejectedMinDelay, Max: rejectedMaxDelay},
		logged:   make(map[codes.Code]bool),
	}
}

// resetIfStable forgets earlier failures if the stream, which ended with err, had lasted for long enough.
func (s *streamPolicy) resetIfStable(lasted time.Duration, err error) {
	// A refusal can take long too, and another server may have room.
	if lasted > stableAfter && errs.Code(err) != codes.ResourceExhausted {
		*s = *newStreamPolicy()
	}
}

// next returns the delay before the next attempt and whether to change servers.
func (s *streamPolicy) next(err error) (delay time.Duration, rotate bool) {
	if isTransient(err) {
		return s.unavailable.Next(), true
	}
	s.rejections++
	return s.rejected.Next(), s.rejections%rejectionsPerServer == 0
}

// logLevel demotes repeats of transient errors, which occur several times a second.
func (s *streamPolicy) logLevel(err error) slog.Level {
	code := errs.Code(err)
	if isTransient(err) && s.logged[code] {
		return slog.LevelDebug
	}
	s.logged[code] = true
	return slog.LevelWarn
}

// isTransient reports whether err describes the server or the connection rather
// than the request.
func isTransient(err error) bool {
	code := errs.Code(err)
	return code == codes.Unavailable || code == codes.DeadlineExceeded || code == codes.Canceled
}
