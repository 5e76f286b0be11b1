package agentapi

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	"trivet/tunnel"
)

const (
	// maxStreams bounds the dial streams of a pod, maxPerClient those of one
	// client: one is enough, and a dead one may outlive it for a while.
	maxStreams   = 1024
	maxPerClient = 4
	// maxQueue bounds the requests that wait for one slow dial stream. Each
	// stands for a visitor whose connection is held meanwhile.
	maxQueue = 256
	// askedFor is how much longer than its dial may take a request is
	// remembered: its late answer must not pass for a connection from the pod.
	askedFor = 10 * time.Second
	// maxDial bounds the times that a request names: they are the client's.
	maxDial = time.Minute
	// sweepEvery is how often it is looked for what can be forgotten.
	sweepEvery = time.Second
)

// ErrNotHere: the client has no dial stream at this agent.
var ErrNotHere = errors.New("the client has no dial stream at this agent")

// Answer is the end of a tunnel whose other end, the client's, has reached its
// target. Who has it must call Close.
type Answer struct {
	tunnel.Stream
	done chan<- error
}

// Close ends the tunnel. The error is what became of it, as tunnel.Serve
// returned it.
func (a *Answer) Close(err error) { a.done <- err }

// dialStream is one client's, open now.
type dialStream struct {
	requests chan *manager.DialRequest
	closed   chan struct{}
}

// question is a request to dial that a client was sent.
type question struct {
	client string
	id     tunnel.ConnID
}

// asked is what became of a question so far.
type asked struct {
	// answers takes the client's end; nil once nobody waits for it.
	answers chan answered
	until   time.Time
}

type answered struct {
	stream tunnel.Stream
	done   chan error
}

// owners are the clients that can be asked to dial. The zero value has none.
type owners struct {
	mu      sync.Mutex
	streams map[string][]*dialStream // guarded by mu; by client, newest last
	count   int                      // guarded by mu
	asked   map[question]asked       // guarded by mu
	swept   time.Time                // guarded by mu
}

// open registers a dial stream of a client.
func (o *owners) open(client string) (*dialStream, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.count >= maxStreams || len(o.streams[client]) >= maxPerClient {
		return nil, errs.New(codes.ResourceExhausted, ReasonFull, "the agent has %d dial streams, %d of this client", o.count, len(o.streams[client])).
			WithHint("close streams that are not used").WithRetry(time.Second)
	}
	if o.streams == nil {
		o.streams = make(map[string][]*dialStream)
	}
	s := &dialStream{requests: make(chan *manager.DialRequest, maxQueue), closed: make(chan struct{})}
	o.streams[client] = append(o.streams[client], s)
	o.count++
	return s, nil
}

// close takes a stream away. Who waits for an answer to what it was sent may
// still get one.
func (o *owners) close(client string, s *dialStream) {
	o.mu.Lock()
	defer o.mu.Unlock()
	left := make([]*dialStream, 0, len(o.streams[client]))
	for _, other := range o.streams[client] {
		if other != s {
			left = append(left, other)
		}
	}
	if o.streams[client] = left; len(left) == 0 {
		delete(o.streams, client)
	}
	o.count--
	close(s.closed)
}

// ask sends a request by the client's newest stream: after a reconnect an older
// one may be dead without anybody knowing.
func (o *owners) ask(q question, req *manager.DialRequest) (*dialStream, chan answered, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	list := o.streams[q.client]
	if len(list) == 0 {
		return nil, nil, ErrNotHere
	}
	now := time.Now()
	o.sweep(now)
	if o.asked[q].answers != nil {
		return nil, nil, errs.New(codes.AlreadyExists, ReasonFull, "connection %s is being dialled already", q.id)
	}
	s := list[len(list)-1]
	select {
	case s.requests <- req:
	default:
		return nil, nil, errs.New(codes.ResourceExhausted, ReasonFull, "the client does not read its dial stream")
	}
	a := asked{answers: make(chan answered, 1), until: now.Add(bounded(req.GetRoundtripLatency()) + bounded(req.GetDialTimeout()) + askedFor)}
	if o.asked == nil {
		o.asked = make(map[question]asked)
	}
	o.asked[q] = a
	return s, a.answers, nil
}

func bounded(ns int64) time.Duration { return min(max(time.Duration(ns), 0), maxDial) }

// sweep forgets, now and then, what no late answer can come to any more. It is
// called with mu held.
func (o *owners) sweep(now time.Time) {
	if now.Sub(o.swept) < sweepEvery {
		return
	}
	o.swept = now
	for q, a := range o.asked {
		if a.answers == nil && now.After(a.until) {
			delete(o.asked, q)
		}
	}
}

// settle ends the wait for an answer. One that came in the last moment is
// returned.
func (o *owners) settle(q question) (late *answered) {
	o.mu.Lock()
	defer o.mu.Unlock()
	a := o.asked[q]
	select {
	case got := <-a.answers:
		late = &got
	default:
	}
	a.answers = nil
	o.asked[q] = a
	return late
}

// answer hands a client's tunnel to who waits for it. wasAsked says whether the
// tunnel is an answer at all, perhaps one that comes too late.
func (o *owners) answer(q question, s tunnel.Stream) (done <-chan error, wasAsked bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	a, wasAsked := o.asked[q]
	if a.answers == nil {
		return nil, wasAsked
	}
	d := make(chan error, 1)
	select {
	case a.answers <- answered{s, d}:
		return d, true
	default: // it has one
		return nil, true
	}
}

// Ask has a client dial for a visitor, and waits, as long as ctx lasts, until it
// has reached its target. ErrNotHere says that the client must be reached some
// other way; tunnel.ReasonRejected that it did not reach its target.
func (s *Service) Ask(ctx context.Context, client string, info tunnel.StreamInfo) (*Answer, error) {
	q := question{client, info.ConnID}
	by, answers, err := s.owners.ask(q, &manager.DialRequest{
		ConnId: []byte(info.ConnID), RoundtripLatency: int64(info.RoundtripLatency), DialTimeout: int64(info.DialTimeout),
	})
	if err != nil {
		return nil, err
	}
	got, err := s.owners.await(ctx, q, by, answers, info.RoundtripLatency)
	if err != nil {
		return nil, err
	}
	if err := tunnel.WaitDialOK(ctx, got.stream); err != nil {
		got.done <- err
		return nil, err
	}
	return &Answer{got.stream, got.done}, nil
}

// await waits for the client's end of a tunnel.
func (o *owners) await(ctx context.Context, q question, by *dialStream, answers <-chan answered, latency time.Duration) (answered, error) {
	closed := by.closed
	for {
		select {
		case got := <-answers:
			o.settle(q)
			return got, nil
		case <-closed:
			// The client may have read the request before its stream ended; but
			// if it answers, then at once.
			closed = nil
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeoutCause(ctx, latency, ErrNotHere)
			defer cancel()
		case <-ctx.Done():
			if late := o.settle(q); late != nil {
				late.done <- errs.New(codes.DeadlineExceeded, tunnel.ReasonCanceled, "nobody waits for the connection any more")
			}
			return answered{}, context.Cause(ctx)
		}
	}
}
