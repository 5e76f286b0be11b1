//go:build linux

package rendezvous

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/presence"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/proto/telepresence/manager"
	peerv1 "trivet/proto/trivet/peer/v1"
	"trivet/tunnel"
	"trivet/tunnel/upstream"
)

const (
	// maxDial and minDial clamp the dial timeout that a peer requests.
	maxDial = 30 * time.Second
	minDial = time.Second
	// maxWaiting limits the unpaired ends. Each holds a stream and a user's
	// connection.
	maxWaiting = 8192
	// recentOrigins limits the dial requests whose origin server is remembered.
	recentOrigins = 8192
)

// Peers calls other servers by ID.
type Peers interface {
	// Others returns the IDs of the other servers.
	Others() []string
	// Offer asks a server to deliver a dial request.
	Offer(ctx context.Context, server string, offer *peerv1.DialOffer) (delivered bool, err error)
	// Relay connects to the end waiting on server, or returns ErrNoWaiter. The stream
	// lasts until it is aborted or ctx is done.
	Relay(ctx context.Context, server, session string, id tunnel.ConnID) (upstream.Stream, error)
}

// ErrNoWaiter means that no end of the connection is waiting on the server.
var ErrNoWaiter = errors.New("no pending tunnel for this connection")

// Config configures an Exchange.
type Config struct {
	// Self is this server's ID.
	Self     string
	Registry *presence.Registry
	View     *presence.View
	Peers    Peers
	Logger   *slog.Logger
	// Stopping, if set, is closed when shutdown begins.
	Stopping <-chan struct{}
}

// An Exchange pairs tunnel ends. It is safe for concurrent use.
type Exchange struct {
	cfg Config

	mu      sync.Mutex
	waiting map[key]*waiter // guarded by mu; at most maxWaiting
	origins map[key]string  // guarded by mu; the server that sent each recent dial request
	order   []key           // guarded by mu; the keys of origins, oldest first

	open   atomic.Int64
	failed atomic.Uint64
}

type key struct {
	session string
	id      tunnel.ConnID
}

func (k key) options() upstream.Options {
	return upstream.Options{Datagram: k.id.Protocol() == tunnel.UDP}
}

// A waiter is a tunnel's first end. It accepts one arrival.
type waiter struct {
	arrivals chan *arrival
}

// arrival is the second end. Its handler waits for done and then returns err.
type arrival struct {
	stream upstream.Stream
	done   chan struct{}
	err    error
}

// New returns an Exchange.
func New(cfg Config) *Exchange {
	return &Exchange{cfg: cfg, waiting: make(map[key]*waiter), origins: make(map[key]string)}
}

// Stats holds tunnel counters. Open and Waiting are current values; the other fields are
// cumulative.
type Stats struct {
	Open    int64
	Failed  uint64
	Waiting int
}

// Stats returns the counters.
func (x *Exchange) Stats() Stats {
	x.mu.Lock()
	waiting := len(x.waiting)
	x.mu.Unlock()
	return Stats{Open: x.open.Load(), Failed: x.failed.Load(), Waiting: waiting}
}

// Await sends session a dial request, waits for its end of the tunnel, and relays
// between it and first until the tunnel closes.
func (x *Exchange) Await(ctx context.Context, first upstream.Stream, info upstream.StreamInfo, session string) error {
	k := key{session, info.ConnID}
	w, err := x.register(k)
	if err != nil {
		return err
	}
	second, err := x.dial(ctx, k, w, info, DialLimit(info))
	x.unregister(k, w)
	if err != nil {
		x.failed.Add(1)
		return err
	}
	x.open.Add(1)
	defer x.open.Add(-1)
	st := upstream.Relay(ctx, first, second.stream, k.options())
	second.err = st.ErrB
	close(second.done)
	return st.ErrA
}

// DialLimit returns the requested dial timeout plus round-trip latency, clamped
// without overflow.
func DialLimit(info upstream.StreamInfo) time.Duration {
	return min(max(min(info.DialTimeout, maxDial)+min(info.RoundtripLatency, maxDial), minDial), maxDial)
}

func (x *Exchange) register(k key) (*waiter, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if _, dup := x.waiting[k]; dup {
		return nil, errs.Errorf(codes.AlreadyExists, "connection %s of session %q is already being established", k.id, k.session)
	}
	if len(x.waiting) >= maxWaiting {
		return nil, errs.New(codes.ResourceExhausted, "BACKPRESSURE", "too many pending tunnels (%d)", len(x.waiting)).
			WithRetry(time.Second)
	}
	w := &waiter{arrivals: make(chan *arrival, 1)}
	x.waiting[k] = w
	return w, nil
}

// unregister removes w and rejects a late arrival.
func (x *Exchange) unregister(k key, w *waiter) {
	x.mu.Lock()
	if x.waiting[k] == w {
		delete(x.waiting, k)
	}
	x.mu.Unlock()
	select {
	case a := <-w.arrivals:
		a.err = noWaiterError(k)
		close(a.done)
	default:
	}
}

// dial delivers the dial request, trying each server that holds a dial stream of
// the session, and waits for the second end.
func (x *Exchange) dial(ctx context.Context, k key, w *waiter, info upstream.StreamInfo, limit time.Duration) (*arrival, error) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	req := &manager.DialRequest{
		ConnId:           info.ConnID.Bytes(),
		RoundtripLatency: int64(info.RoundtripLatency), DialTimeout: int64(info.DialTimeout),
	}
	tried := make(map[presence.DialTarget]bool)
	delivered := false
	offers := make(chan bool, 1)
	// Only one call of next runs at a time, so tried needs no lock and offers never blocks.
	next := func() {
		to, err := x.cfg.View.WaitDialTarget(ctx, k.session, tried)
		if err != nil {
			return
		}
		tried[to] = true
		offers <- x.offer(ctx, to.Server, k.session, req)
	}
	wg := panics.Group{Cancel: cancel}
	defer wg.Wait()
	defer cancel()
	if slices.Equal(x.cfg.View.DialServers(k.session), []string{x.cfg.Self}) && x.offer(ctx, x.cfg.Self, k.session, req) {
		// This is the usual case, and it cannot block, so it needs no goroutine.
		delivered = true
	} else {
		wg.Go(next)
	}
	for {
		select {
		case a := <-w.arrivals:
			return a, nil
		case ok := <-offers:
			delivered = delivered || ok
			if !ok {
				wg.Go(next)
			}
		case <-ctx.Done():
			return w.orElse(x.dialError(ctx, k, delivered, limit))
		case <-x.cfg.Stopping:
			// The second end can no longer connect. No downstream data has been read, so
			// the peer can retry elsewhere.
			return w.orElse(errs.Errorf(codes.Unavailable, "this server is shutting down").
				WithHint("retry on another server"))
		}
	}
}

// orElse returns an arrival that raced with the end of the wait, or else err.
func (w *waiter) orElse(err error) (*arrival, error) {
	select {
	case a := <-w.arrivals:
		return a, nil
	default:
		return nil, err
	}
}

func (x *Exchange) dialError(ctx context.Context, k key, delivered bool, limit time.Duration) error {
	switch {
	case !errors.Is(ctx.Err(), context.DeadlineExceeded):
		return errs.Errorf(codes.Canceled, "the caller ended the tunnel before session %q answered", k.session)
	case delivered:
		return errs.Errorf(codes.DeadlineExceeded,
			"timeout while establishing bidipipe: session %q was asked to dial %s and did not answer within %s",
			k.session, k.id.Destination(), limit)
	default:
		return errs.Errorf(codes.Unavailable, "session %q has no dial stream on any server", k.session).
			WithHint("retry after the session's owner reconnects").WithRetry(time.Second)
	}
}

func (x *Exchange) offer(ctx context.Context, server, session string, req *manager.DialRequest) bool {
	var (
		ok  bool
		err error
	)
	offer := &peerv1.DialOffer{SessionId: session, Request: req, Origin: x.cfg.Self}
	if server == x.cfg.Self {
		ok, err = x.HandleOffer(offer)
	} else {
		ok, err = x.cfg.Peers.Offer(ctx, server, offer)
	}
	if err != nil || !ok {
		x.cfg.Logger.Debug("a dial request was not delivered", "server", server, "session", session, "err", err)
		return false
	}
	return true
}

// HandleOffer delivers a dial request to a local session and records
// its origin.
func (x *Exchange) HandleOffer(offer *peerv1.DialOffer) (delivered bool, err error) {
	id, err := tunnel.ParseConnID(offer.GetRequest().GetConnId())
	if err != nil {
		return false, errs.Errorf(codes.InvalidArgument, "dial offer: %w", err)
	}
	x.recordOrigin(key{offer.GetSessionId(), id}, offer.GetOrigin())
	// The session may have left this server, or its queue may be full.
	return x.cfg.Registry.Offer(offer.GetSessionId(), offer.GetRequest()) == nil, nil
}

func (x *Exchange) recordOrigin(k key, origin string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if _, known := x.origins[k]; !known {
		x.order = append(x.order, k)
		if len(x.order) > recentOrigins {
			delete(x.origins, x.order[0])
			x.order = x.order[1:]
		}
	}
	x.origins[k] = origin
}

// Answer joins second to the waiting end and returns when the tunnel closes. joined
// is false if no server has a waiting end.
func (x *Exchange) Answer(ctx context.Context, second upstream.Stream, info upstream.StreamInfo) (joined bool, err error) {
	k := key{info.SessionID, info.ConnID}
	if err := x.joinLocal(second, k.session, k.id); !errors.Is(err, ErrNoWaiter) {
		return true, err
	}
	for _, server := range x.candidates(k) {
		rctx, cancel := context.WithCancel(ctx)
		remote, err := x.cfg.Peers.Relay(rctx, server, k.session, k.id)
		if err != nil {
			cancel()
			if !errors.Is(err, ErrNoWaiter) {
				x.cfg.Logger.Debug("failed to look up tunnel on another server", "server", server, "err", err)
			}
			continue
		}
		st := upstream.Relay(ctx, second, remote, k.options())
		cancel()
		return true, st.ErrA
	}
	return false, nil
}

// FindClient returns the ID of another server that has, or will probably get, the client's end of an
// agent's tunnel. It returns "" if this server is as good as any. client is the session that gets an
// inbound connection, and is empty if the tunnel answers a dial request.
func (x *Exchange) FindClient(agent upstream.StreamInfo, client string) (server string) {
	if client == "" {
		x.mu.Lock()
		defer x.mu.Unlock()
		if origin := x.origins[key{agent.SessionID, agent.ConnID}]; origin != x.cfg.Self {
			return origin
		}
		return ""
	}
	// Most clients open their tunnels on the connection that brings the dial requests.
	servers := x.cfg.View.DialServers(client)
	if len(servers) == 0 || slices.Contains(servers, x.cfg.Self) {
		return ""
	}
	return servers[0]
}

// DialRequested reports whether a dial request for the connection passed through
// this server. If so, a matching tunnel answers it, possibly too late.
func (x *Exchange) DialRequested(session string, id tunnel.ConnID) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	k := key{session, id}
	return x.waiting[k] != nil || x.origins[k] != ""
}

// MayAnswer reports whether a tunnel could be answering a dial request. If the
// session's local dial stream is older than maxDial, any live request passed
// through this server.
func (x *Exchange) MayAnswer(session string, id tunnel.ConnID) bool {
	if x.DialRequested(session, id) {
		return true
	}
	if since, local := x.cfg.Registry.DialStreamAge(session); local {
		return since < maxDial
	}
	return len(x.cfg.View.DialServers(session)) > 0
}

// RejectUnmatched counts and returns the error for an answer with no waiting end.
func (x *Exchange) RejectUnmatched(info upstream.StreamInfo) error {
	x.failed.Add(1)
	return noWaiterError(key{info.SessionID, info.ConnID})
}

// HasWaiter reports whether the connection's first end is waiting on this server.
func (x *Exchange) HasWaiter(session string, id tunnel.ConnID) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.waiting[key{session, id}] != nil
}

// joinLocal is like Answer but returns [ErrNoWaiter] instead of trying other
// servers.
func (x *Exchange) joinLocal(second upstream.Stream, session string, id tunnel.ConnID) error {
	k := key{session, id}
	x.mu.Lock()
	w := x.waiting[k]
	if w == nil {
		x.mu.Unlock()
		return ErrNoWaiter
	}
	// The first arrival wins.
	delete(x.waiting, k)
	a := &arrival{stream: second, done: make(chan struct{})}
	w.arrivals <- a
	x.mu.Unlock()
	// Relay sees a cancellation too, and the stream must stay valid until it returns.
	<-a.done
	return a.err
}

// candidates returns the servers to try, starting with the request's origin.
func (x *Exchange) candidates(k key) []string {
	x.mu.Lock()
	origin, known := x.origins[k]
	x.mu.Unlock()
	others := x.cfg.Peers.Others()
	if !known {
		return others
	}
	rest := slices.DeleteFunc(slices.Clone(others), func(id string) bool { return id == origin })
	return append([]string{origin}, rest...)
}

func noWaiterError(k key) error {
	return errs.Errorf(codes.FailedPrecondition, "no pending tunnel for connection %s of session %q", k.id, k.session).
		WithHint("respond to the dial request before it times out")
}
