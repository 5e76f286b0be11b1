package client

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/retry"
	"trivet/internal/serverpool"
	"trivet/internal/sockerr"
	"trivet/proto/telepresence/manager"
	"trivet/tunnel"
	"trivet/tunnel/compat"
)

const (
	// maxDialTime caps the timeouts in a dial request, which holds a slot while it is
	// in progress.
	maxDialTime = 30 * time.Second
	// startPollInterval is the time between dials to a local process that is
	// starting.
	startPollInterval = 20 * time.Millisecond
)

// A forwarder connects inbound connections to local processes and tracks them.
type forwarder struct {
	s     *Session
	ctx   context.Context // canceled when the session closes
	queue chan dialJob
	slots chan struct{} // semaphore for the requests in progress
	wg    sync.WaitGroup

	mu      sync.Mutex
	pending map[tunnel.ConnID]bool // guarded by mu; requests queued or in progress
	// conns holds the open connections by [Connection.ID].
	conns map[uint64]*trackedConn // guarded by mu

	open                                                            atomic.Int64
	opened, refused, unmatched, malformed, duplicate, lost, in, out atomic.Uint64
}

// A dialJob is a validated dial request and the server that sent it.
type dialJob struct {
	id               tunnel.ConnID
	latency, timeout time.Duration
	server           *serverpool.Conn
}

func newForwarder(ctx context.Context, s *Session) *forwarder {
	return &forwarder{
		s: s, ctx: ctx,
		queue:   make(chan dialJob, s.opts.MaxQueued),
		slots:   make(chan struct{}, s.opts.MaxDials),
		pending: map[tunnel.ConnID]bool{}, conns: map[uint64]*trackedConn{},
	}
}

func (f *forwarder) stats() SessionStats {
	return SessionStats{
		Open: f.open.Load(), Opened: f.opened.Load(), Refused: f.refused.Load(), Unmatched: f.unmatched.Load(),
		Malformed: f.malformed.Load(), Duplicate: f.duplicate.Load(), Lost: f.lost.Load(),
		BytesIn: f.in.Load(), BytesOut: f.out.Load(),
	}
}

// enqueue validates and queues a dial request. It blocks while the queue is full,
// which applies backpressure to the stream, and returns false if ctx is done first.
func (f *forwarder) enqueue(ctx context.Context, r *manager.DialRequest, server *serverpool.Conn) bool {
	id, err := tunnel.ParseConnID(r.GetConnId())
	if err != nil {
		// A rejection needs a tunnel, and a tunnel needs a valid ID.
		f.malformed.Add(1)
		f.s.opts.Log.Warn("ignoring malformed dial request", "server", server.Server, "err", err)
		return true
	}
	if !f.claim(id) {
		f.duplicate.Add(1)
		return true
	}
	f.s.carriers.probe()
	job := dialJob{
		id: id, server: server,
		latency: clampTimeout(r.GetRoundtripLatency(), roundtripLatency),
		timeout: clampTimeout(r.GetDialTimeout(), dialTimeout),
	}
	select {
	case f.queue <- job:
		return true
	case <-ctx.Done():
		f.release(id)
		return false
	}
}

// clampTimeout converts ns to a duration of at most maxDialTime. It returns
// fallback if ns is not positive.
func clampTimeout(ns int64, fallback time.Duration) time.Duration {
	if ns <= 0 {
		return fallback
	}
	return min(time.Duration(ns), maxDialTime)
}

func (f *forwarder) claim(id tunnel.ConnID) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.pending[id] {
		return false
	}
	f.pending[id] = true
	return true
}

func (f *forwarder) release(id tunnel.ConnID) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.pending, id)
}

// run starts queued jobs as slots become free, until ctx is done.
func (f *forwarder) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case job := <-f.queue:
			select {
			case <-ctx.Done():
				return
			case f.slots <- struct{}{}:
			}
			f.wg.Go(func() { f.serve(job) })
		}
	}
}

// wait blocks until all connections have closed. Call it after run has returned.
func (f *forwarder) wait() { f.wg.Wait() }

// serve handles a job from the tunnel handshake until the connection closes. It
// releases the job's slot as soon as the dial has finished.
func (f *forwarder) serve(job dialJob) {
	// An established stream outlives the session long enough to send Disconnect.
	streamCtx, cancel := context.WithCancel(context.WithoutCancel(f.ctx))
	defer cancel()
	unhook := context.AfterFunc(f.ctx, cancel)
	stream, conn, it := f.connect(streamCtx, &job)
	unhook()
	f.release(job.id)
	<-f.slots
	if conn == nil {
		return
	}
	counters := new(tunnel.Counters)
	ended := f.track(it, job.id, serverPrefix+job.server.Address, counters)
	stats, err := compat.Serve(f.ctx, stream, compat.Opener, conn, compat.Options{
		Datagram: job.id.Protocol() == tunnel.UDP, Counters: counters,
	})
	if job.id.Protocol() == tunnel.UDP {
		err = f.flowError(it, job.id, err)
	}
	ended(stats.BytesIn, stats.BytesOut, err)
}

// flowError filters out the errors with which a UDP flow normally ends. A closed
// local port only shows after a datagram is sent, so it is reported here.
func (f *forwarder) flowError(it *Intercept, id tunnel.ConnID, err error) error {
	switch reason := errs.Reason(err); {
	case reason == tunnel.ReasonIdle, reason == tunnel.ReasonDisconnected:
		return nil
	case errors.Is(err, sockerr.ConnRefused):
		f.refused.Add(1)
		message, hint := describeDialError(id.Destination(), err)
		f.s.emit(Event{Kind: EventRefused, Intercept: it.spec.Name, From: id.Source(), Message: message, Hint: hint, Err: err})
		return nil
	}
	return err
}

// track registers an open connection and returns the function to call when it
// closes. counters is nil for connections on a carrier.
func (f *forwarder) track(it *Intercept, id tunnel.ConnID, path string, counters *tunnel.Counters) (ended func(in, out uint64, err error)) {
	f.open.Add(1)
	number, start := f.opened.Add(1), time.Now()
	name := it.spec.Name
	f.mu.Lock()
	f.conns[number] = &trackedConn{id: id, counters: counters, Connection: Connection{
		ID: number, Intercept: name, Protocol: id.Protocol(), From: id.Source(), To: id.Destination(), Started: start, Path: path,
	}}
	f.mu.Unlock()
	f.s.emit(Event{Kind: EventConnection, Intercept: name, From: id.Source(), ID: number})
	return func(in, out uint64, err error) {
		f.mu.Lock()
		delete(f.conns, number)
		f.mu.Unlock()
		f.open.Add(-1)
		f.in.Add(in)
		f.out.Add(out)
		e := Event{
			Kind: EventClosed, Intercept: name, From: id.Source(), ID: number,
			BytesIn: in, BytesOut: out, Duration: time.Since(start),
		}
		if err != nil {
			e.Message, e.Err = errs.From(err).Message, err
		}
		f.s.emit(e)
	}
}

// connect opens the tunnel and dials the local process. If the dial fails, it
// rejects the tunnel. It returns nils on any failure.
func (f *forwarder) connect(ctx context.Context, job *dialJob) (*compat.ClientStream, net.Conn, *Intercept) {
	stream, err := f.openTunnel(ctx, job)
	if err != nil {
		// The agent has timed out, or no server is reachable.
		f.lost.Add(1)
		f.s.opts.Log.Info("failed to open tunnel", "connection", job.id.String(), "err", err)
		return nil, nil, nil
	}
	conn, it, err := f.dialTarget(ctx, *job)
	switch {
	case err == nil:
		if err = stream.Send(compat.NewDialOK()); err == nil {
			return stream, conn, it
		}
		_ = conn.Close()
		f.lost.Add(1)
	case ctx.Err() == nil:
		stream.Reject()
	}
	return nil, nil, nil
}

// dialTarget dials the destination of job if an intercept targets it. It emits
// EventRefused on failure.
func (f *forwarder) dialTarget(ctx context.Context, job dialJob) (net.Conn, *Intercept, error) {
	it := f.s.interceptFor(job.id)
	if it == nil {
		f.unmatched.Add(1)
		err := errs.New(codes.NotFound, "NO_INTERCEPT", "no intercept in this session targets %s", job.id.Destination())
		f.s.emit(Event{Kind: EventRefused, From: job.id.Source(), Message: err.Message})
		return nil, nil, err
	}
	conn, err := f.dialLocal(ctx, it, job)
	if err == nil {
		if job.id.Protocol() != tunnel.UDP { // a UDP dial succeeds even without a listener
			it.markUp()
		}
		return conn, it, nil
	}
	if ctx.Err() != nil {
		return nil, nil, err
	}
	f.refused.Add(1)
	message, hint := describeDialError(job.id.Destination(), err)
	f.s.emit(Event{
		Kind: EventRefused, Intercept: it.spec.Name, From: job.id.Source(), Message: message, Hint: hint, Err: err,
	})
	return nil, nil, err
}

// openTunnel opens a gRPC tunnel through the server that requested it or, if that
// one is unavailable, through another. It updates job.server.
func (f *forwarder) openTunnel(ctx context.Context, job *dialJob) (*compat.ClientStream, error) {
	openCtx, done := context.WithTimeout(ctx, job.latency+job.timeout)
	defer done()
	var backoff retry.Backoff
	for {
		stream, err := compat.Connect(ctx, openCtx, job.server, compat.StreamInfo{
			RoundtripLatency: job.latency, DialTimeout: job.timeout, ConnID: job.id, SessionID: f.s.ID(),
		}, "")
		if err == nil || errs.Code(err) != codes.Unavailable || backoff.Wait(openCtx) != nil {
			return stream, err
		}
		if job.server, err = f.s.pool.servers.Next(openCtx, job.server); err != nil {
			return nil, err
		}
	}
}

// interceptFor returns the intercept that targets the destination of id, or nil.
func (s *Session) interceptFor(id tunnel.ConnID) *Intercept {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, it := range s.intercepts {
		if !it.ended && it.spec.allowsDial(id.Destination(), id.Protocol().String(), it.protocol()) {
			return it
		}
	}
	return nil
}

// protocol returns the protocol of the main port, or TCP if it is not yet known.
// s.mu must be held.
func (it *Intercept) protocol() string {
	if p := it.info.GetSpec().GetProtocol(); p != "" {
		return p
	}
	return "TCP"
}
