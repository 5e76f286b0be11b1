//go:build linux

package upstreamagent

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/notify"
	"trivet/proto/telepresence/manager"
	"trivet/tunnel"
	"trivet/tunnel/upstream"
)

const (
	// maxStreams and maxPerClient limit dial streams per pod and per client. A client
	// needs one, but dead streams can linger.
	maxStreams   = 1024
	maxPerClient = 4
	// lateTunnelGrace is how long a request is kept after its timeout, so that a late
	// tunnel is not mistaken for an outbound connection.
	lateTunnelGrace = 10 * time.Second
	// maxPending is the number of requests beyond which none is kept for that.
	maxPending = maxCalls
	// maxDialTimeout caps client-supplied timeouts.
	maxDialTimeout = time.Minute
	// sweepInterval is the minimum time between scans for expired requests.
	sweepInterval = time.Second
)

// errNoDialStream reports that the client is not connected to this agent.
var errNoDialStream = errors.New("client has no dial stream on this agent")

// A clientTunnel is a tunnel to a client that has connected to its target. It must
// be closed.
type clientTunnel struct {
	upstream.Stream
	done chan<- error
}

// Close finishes the Tunnel RPC with err, normally the result of upstream.Serve.
func (a *clientTunnel) Close(err error) { a.done <- err }

// dialStream is an open WatchDial stream.
type dialStream struct {
	requests chan *manager.DialRequest
	closed   chan struct{}
}

// dialKey identifies a dial request.
type dialKey struct {
	client string
	id     tunnel.ConnID
}

// pendingDial is the state of a dial request.
type pendingDial struct {
	// results receives the client's tunnel. It is nil once the requester stops
	// waiting.
	results chan dialResult
	expires time.Time
}

type dialResult struct {
	stream upstream.Stream
	done   chan error
}

// A dialTable matches dial requests with the tunnels that clients open in response.
// The zero value is ready to use.
type dialTable struct {
	mu      sync.Mutex
	streams map[string][]*dialStream // guarded by mu; by client, newest last
	count   int                      // guarded by mu
	pending map[dialKey]pendingDial  // guarded by mu
	swept   time.Time                // guarded by mu
	changed notify.Signal            // broadcast when streams changes
}

// addStream registers a dial stream for client.
func (o *dialTable) addStream(client string) (*dialStream, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.count >= maxStreams || len(o.streams[client]) >= maxPerClient {
		return nil, errs.Errorf(codes.ResourceExhausted,
			"too many dial streams: %d on this agent, %d for this client", o.count, len(o.streams[client])).
			WithHint("close unused streams").WithRetry(time.Second)
	}
	if o.streams == nil {
		o.streams = make(map[string][]*dialStream)
	}
	s := &dialStream{requests: make(chan *manager.DialRequest), closed: make(chan struct{})}
	o.streams[client] = append(o.streams[client], s)
	o.count++
	o.changed.Broadcast()
	return s, nil
}

// removeStream unregisters s. Requests already sent on it can still complete.
func (o *dialTable) removeStream(client string, s *dialStream) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.streams[client] = slices.DeleteFunc(o.streams[client], func(other *dialStream) bool { return other == s })
	if len(o.streams[client]) == 0 {
		delete(o.streams, client)
	}
	o.count--
	close(s.closed)
	o.changed.Broadcast()
}

// DialClients returns the sessions that have a dial stream, and a channel that is closed
// when they may have changed.
func (s *apiService) DialClients() (sessions []string, changed <-chan struct{}) {
	o := &s.dials
	o.mu.Lock()
	defer o.mu.Unlock()
	return slices.Collect(maps.Keys(o.streams)), o.changed.Next()
}

// addRequest registers req and returns the client's newest stream; older streams may be dead
// after a reconnect.
func (o *dialTable) addRequest(key dialKey, req *manager.DialRequest) (*dialStream, chan dialResult, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	list := o.streams[key.client]
	if len(list) == 0 {
		return nil, nil, errNoDialStream
	}
	now := time.Now()
	o.sweepLocked(now)
	if o.pending[key].results != nil {
		return nil, nil, errs.Errorf(codes.AlreadyExists, "dial for connection %s is already in progress", key.id)
	}
	s := list[len(list)-1]
	timeout := clampTimeout(req.GetRoundtripLatency()) + clampTimeout(req.GetDialTimeout()) + lateTunnelGrace
	a := pendingDial{results: make(chan dialResult, 1), expires: now.Add(timeout)}
	if o.pending == nil {
		o.pending = make(map[dialKey]pendingDial)
	}
	o.pending[key] = a
	return s, a.results, nil
}

func clampTimeout(ns int64) time.Duration { return min(max(time.Duration(ns), 0), maxDialTimeout) }

// sweepLocked deletes expired requests, at most once per sweepInterval.
func (o *dialTable) sweepLocked(now time.Time) {
	if now.Sub(o.swept) < sweepInterval {
		return
	}
	o.swept = now
	maps.DeleteFunc(o.pending, func(_ dialKey, a pendingDial) bool { return a.results == nil && now.After(a.expires) })
}

// stopWaiting abandons a request. It returns the result if one has just arrived.
func (o *dialTable) stopWaiting(key dialKey) (late *dialResult) {
	o.mu.Lock()
	defer o.mu.Unlock()
	a := o.pending[key]
	select {
	case got := <-a.results:
		late = &got
	default:
	}
	a.results = nil
	o.pending[key] = a
	if len(o.pending) > maxPending {
		delete(o.pending, key)
	}
	return late
}

// deliverTunnel passes s to the waiting requester. requested reports whether key
// matches a request; done is nil if the tunnel is late or a duplicate.
func (o *dialTable) deliverTunnel(key dialKey, s upstream.Stream) (done <-chan error, requested bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	a, requested := o.pending[key]
	if a.results == nil {
		return nil, requested
	}
	d := make(chan error, 1)
	select {
	case a.results <- dialResult{s, d}:
		return d, true
	default: // duplicate
		return nil, true
	}
}

// RequestDial asks client to connect to its intercept target and waits for the
// tunnel. It returns errNoDialStream if the client must be reached by another path,
// and an error with tunnel.ReasonRejected if the client's dial failed.
func (s *apiService) RequestDial(ctx context.Context, client string, info upstream.StreamInfo) (*clientTunnel, error) {
	key := dialKey{client, info.ConnID}
	req := &manager.DialRequest{
		ConnId: []byte(info.ConnID), RoundtripLatency: int64(info.RoundtripLatency), DialTimeout: int64(info.DialTimeout),
	}
	stream, results, err := s.dials.addRequest(key, req)
	if err != nil {
		return nil, err
	}
	got, err := s.dials.awaitTunnel(ctx, key, req, stream, results)
	if err != nil {
		return nil, err
	}
	if err := upstream.WaitDialOK(ctx, got.stream); err != nil {
		got.done <- err
		return nil, err
	}
	return &clientTunnel{got.stream, got.done}, nil
}

// awaitTunnel sends req once stream takes it, and waits for the client to open the tunnel.
func (o *dialTable) awaitTunnel(
	ctx context.Context, key dialKey, req *manager.DialRequest, stream *dialStream, results <-chan dialResult,
) (dialResult, error) {
	requests, closed := stream.requests, stream.closed
	for {
		select {
		case requests <- req:
			requests = nil
		case got := <-results:
			o.stopWaiting(key)
			return got, nil
		case <-closed:
			// The client may have read the request before the stream closed. Allow it one
			// round trip.
			closed = nil
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeoutCause(ctx, time.Duration(req.GetRoundtripLatency()), errNoDialStream)
			defer cancel()
		case <-ctx.Done():
			if late := o.stopWaiting(key); late != nil {
				late.done <- errs.Errorf(codes.DeadlineExceeded, "dial request expired")
			}
			return dialResult{}, context.Cause(ctx)
		}
	}
}
