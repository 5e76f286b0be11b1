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
)

const (
	// maxDialTime bounds what a DialRequest can ask for: it comes over the
	// wire, and each one in progress holds a slot.
	maxDialTime = 30 * time.Second
	// startPoll is the pause between attempts to reach a process that is
	// being started.
	startPoll = 20 * time.Millisecond
)

// dials works DialRequests off: open a tunnel, dial the local process, join
// the two.
type dials struct {
	s     *Session
	ctx   context.Context // lives as long as the session
	queue chan dialJob
	slots chan struct{} // one per request in progress
	wg    sync.WaitGroup

	mu   sync.Mutex
	busy map[tunnel.ConnID]bool // guarded by mu; requests queued or in progress
	// shown are the connections that are open, by number.
	shown map[uint64]*shown // guarded by mu

	open                                                          atomic.Int64
	opened, refused, foreign, malformed, duplicate, lost, in, out atomic.Uint64
}

// dialJob is one valid DialRequest and the link that it came over.
type dialJob struct {
	id               tunnel.ConnID
	latency, timeout time.Duration
	link             *serverpool.Conn
}

func newDials(ctx context.Context, s *Session) *dials {
	return &dials{
		s: s, ctx: ctx,
		queue: make(chan dialJob, s.opts.MaxQueued),
		slots: make(chan struct{}, s.opts.MaxDials),
		busy:  map[tunnel.ConnID]bool{}, shown: map[uint64]*shown{},
	}
}

func (d *dials) stats() SessionStats {
	return SessionStats{
		Open: d.open.Load(), Opened: d.opened.Load(), Refused: d.refused.Load(), Foreign: d.foreign.Load(),
		Malformed: d.malformed.Load(), Duplicate: d.duplicate.Load(), Lost: d.lost.Load(),
		BytesIn: d.in.Load(), BytesOut: d.out.Load(),
	}
}

// offer takes a request that came over link. It blocks while the queue is
// full, and with it the stream; false: ctx ended first.
func (d *dials) offer(ctx context.Context, r *manager.DialRequest, link *serverpool.Conn) bool {
	id, err := tunnel.ParseConnID(r.GetConnId())
	if err != nil {
		// Without an id there is no tunnel to refuse it by.
		d.malformed.Add(1)
		d.s.opts.Log.Warn("dial request ignored", "server", link.Server, "cause", err)
		return true
	}
	if !d.claim(id) {
		d.duplicate.Add(1)
		return true
	}
	d.s.natives.doubt()
	job := dialJob{
		id: id, link: link,
		latency: clampTime(r.GetRoundtripLatency(), roundtripLatency),
		timeout: clampTime(r.GetDialTimeout(), dialTimeout),
	}
	select {
	case d.queue <- job:
		return true
	case <-ctx.Done():
		d.release(id)
		return false
	}
}

// clampTime reads a time off the wire, where nothing said means otherwise.
func clampTime(ns int64, otherwise time.Duration) time.Duration {
	if ns <= 0 {
		return otherwise
	}
	return min(time.Duration(ns), maxDialTime)
}

func (d *dials) claim(id tunnel.ConnID) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.busy[id] {
		return false
	}
	d.busy[id] = true
	return true
}

func (d *dials) release(id tunnel.ConnID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.busy, id)
}

// run starts queued requests as slots get free, until ctx ends.
func (d *dials) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case job := <-d.queue:
			select {
			case <-ctx.Done():
				return
			case d.slots <- struct{}{}:
			}
			d.wg.Go(func() { d.serve(job) })
		}
	}
}

// wait returns when all connections have ended. run must have returned.
func (d *dials) wait() { d.wg.Wait() }

// serve handles one request from the tunnel's handshake to the end of the
// connection. It gives its slot back when the dial is over, however it went.
func (d *dials) serve(job dialJob) {
	// The stream outlives the session by the moment that a farewell takes.
	streamCtx, cancel := context.WithCancel(context.WithoutCancel(d.ctx))
	defer cancel()
	unhook := context.AfterFunc(d.ctx, cancel)
	stream, conn, it := d.connect(streamCtx, &job)
	unhook()
	d.release(job.id)
	<-d.slots
	if conn == nil {
		return
	}
	counters := new(tunnel.Counters)
	ended := d.begin(it, job.id, wayServer+job.link.Address, counters)
	stats, err := tunnel.Serve(d.ctx, stream, tunnel.Opener, conn, tunnel.Options{
		Datagram: job.id.Protocol() == tunnel.UDP, Counters: counters,
	})
	if job.id.Protocol() == tunnel.UDP {
		err = d.endOfFlow(it, job.id, err)
	}
	ended(stats.BytesIn, stats.BytesOut, err)
}

// endOfFlow returns what is wrong with the end of a visitor's datagrams, which is not
// that they had one. Only what is sent shows that nobody listens; the user is told then.
func (d *dials) endOfFlow(it *Intercept, id tunnel.ConnID, err error) error {
	switch reason := errs.Reason(err); {
	case reason == tunnel.ReasonIdle, reason == tunnel.ReasonDisconnected:
		return nil
	case errors.Is(err, sockerr.ConnRefused):
		d.refused.Add(1)
		message, hint := explainLocal(id.Destination(), err)
		d.s.emit(Event{Kind: EventRefused, Intercept: it.spec.Name, From: id.Source(), Message: message, Hint: hint, Err: err})
		return nil
	}
	return err
}

// begin counts and shows a connection that is open now; counters is nil for a native
// one. What it returns has to be told how that went.
func (d *dials) begin(it *Intercept, id tunnel.ConnID, path string, counters *tunnel.Counters) (ended func(in, out uint64, err error)) {
	d.open.Add(1)
	number, began := d.opened.Add(1), time.Now()
	name := it.spec.Name
	d.mu.Lock()
	d.shown[number] = &shown{id: id, counters: counters, Connection: Connection{
		ID: number, Intercept: name, Protocol: id.Protocol(), From: id.Source(), To: id.Destination(), Began: began, Path: path,
	}}
	d.mu.Unlock()
	d.s.emit(Event{Kind: EventConnection, Intercept: name, From: id.Source(), ID: number})
	return func(in, out uint64, err error) {
		d.mu.Lock()
		delete(d.shown, number)
		d.mu.Unlock()
		d.open.Add(-1)
		d.in.Add(in)
		d.out.Add(out)
		e := Event{
			Kind: EventClosed, Intercept: name, From: id.Source(), ID: number,
			BytesIn: in, BytesOut: out, Duration: time.Since(began),
		}
		if err != nil {
			e.Message, e.Err = errs.From(err).Message, err
		}
		d.s.emit(e)
	}
}

// connect opens the tunnel and dials the local process. Without a connection
// it has told the other end so.
func (d *dials) connect(ctx context.Context, job *dialJob) (*tunnel.ClientStream, net.Conn, *Intercept) {
	stream, err := d.openTunnel(ctx, job)
	if err != nil {
		// The other end has given up, or the link is gone.
		d.lost.Add(1)
		d.s.opts.Log.Info("tunnel not opened", "connection", job.id.String(), "cause", err)
		return nil, nil, nil
	}
	conn, it, err := d.reach(ctx, *job)
	switch {
	case err == nil:
		if err = stream.Send(tunnel.NewDialOK()); err == nil {
			return stream, conn, it
		}
		_ = conn.Close() // unused, nothing to lose
		d.lost.Add(1)
	case ctx.Err() == nil:
		stream.Reject()
	}
	return nil, nil, nil
}

// reach dials the local process that a connection is meant for. If that does not
// work the user is told why.
func (d *dials) reach(ctx context.Context, job dialJob) (net.Conn, *Intercept, error) {
	it := d.s.interceptFor(job.id)
	if it == nil {
		d.foreign.Add(1)
		err := errs.New(codes.NotFound, "NO_INTERCEPT", "no intercept of this session goes to %s", job.id.Destination())
		d.s.emit(Event{Kind: EventRefused, From: job.id.Source(), Message: err.Message})
		return nil, nil, err
	}
	conn, err := d.dialLocal(ctx, it, job)
	if err == nil {
		if job.id.Protocol() != tunnel.UDP { // that says nothing about the process
			it.markUp()
		}
		return conn, it, nil
	}
	if ctx.Err() != nil {
		return nil, nil, err
	}
	d.refused.Add(1)
	message, hint := explainLocal(job.id.Destination(), err)
	d.s.emit(Event{
		Kind: EventRefused, Intercept: it.spec.Name, From: job.id.Source(), Message: message, Hint: hint, Err: err,
	})
	return nil, nil, err
}

// openTunnel opens the tunnel through the server that asked for it or, when
// that server is on its way out or gone, through another one: the servers find
// each other's ends. job.link is the one that it took.
func (d *dials) openTunnel(ctx context.Context, job *dialJob) (*tunnel.ClientStream, error) {
	openCtx, done := context.WithTimeout(ctx, job.latency+job.timeout)
	defer done()
	var backoff retry.Backoff
	for {
		stream, err := tunnel.Connect(ctx, openCtx, job.link, tunnel.StreamInfo{
			RoundtripLatency: job.latency, DialTimeout: job.timeout, ConnID: job.id, SessionID: d.s.ID(),
		}, "")
		if err == nil || errs.Code(err) != codes.Unavailable || backoff.Wait(openCtx) != nil {
			return stream, err
		}
		if job.link, err = d.s.pool.servers.Next(openCtx, job.link); err != nil {
			return nil, err
		}
	}
}

// interceptFor returns the intercept that names the connection's destination,
// nil if there is none.
func (s *Session) interceptFor(id tunnel.ConnID) *Intercept {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, it := range s.intercepts {
		if !it.over && it.spec.takes(id.Destination(), id.Protocol().String(), it.protocol()) {
			return it
		}
	}
	return nil
}

// protocol is the intercept's, TCP until the manager has said. s.mu must be
// held.
func (it *Intercept) protocol() string {
	if p := it.info.GetSpec().GetProtocol(); p != "" {
		return p
	}
	return "TCP"
}
