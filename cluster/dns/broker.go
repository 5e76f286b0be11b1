package dns

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"trivet/proto/telepresence/manager"
)

// maxPending limits the outstanding queries per agent, whose stream may have died
// undetected.
const maxPending = 64

var (
	// ErrNoStream means that the agent has no lookup stream on this server.
	ErrNoStream = errors.New("agent has no DNS lookup stream on this server")
	// ErrBusy means that the agent has too many outstanding queries.
	ErrBusy = errors.New("too many pending DNS queries for agent")
)

// A Broker sends queries to the agents connected to this server and matches their
// responses.
type Broker struct {
	mu      sync.Mutex
	streams map[string][]*Stream                // by agent session; guarded by mu
	pending map[string]map[string]*pendingQuery // by session and correlation ID; guarded by mu
	next    uint64                              // guarded by mu

	dropped atomic.Uint64
}

type pendingQuery struct {
	query  *manager.DNSRequest
	answer chan *manager.DNSResponse
}

// NewBroker returns an empty Broker.
func NewBroker() *Broker {
	return &Broker{streams: make(map[string][]*Stream), pending: make(map[string]map[string]*pendingQuery)}
}

// A Stream is the query queue of one WatchLookupDNS RPC.
type Stream struct {
	b       *Broker
	session string
	queue   chan *manager.DNSRequest
}

// Open registers the stream of an agent's session. The caller must Close it.
func (b *Broker) Open(session string) *Stream {
	s := &Stream{b: b, session: session, queue: make(chan *manager.DNSRequest, maxPending)}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.streams[session] = append(b.streams[session], s)
	return s
}

// Queries returns the channel of queries to send to the agent.
func (s *Stream) Queries() <-chan *manager.DNSRequest { return s.queue }

// Close unregisters the stream. Its pending queries are left to time out.
func (s *Stream) Close() {
	s.b.mu.Lock()
	defer s.b.mu.Unlock()
	list := slices.DeleteFunc(s.b.streams[s.session], func(other *Stream) bool { return other == s })
	if len(list) == 0 {
		delete(s.b.streams, s.session)
		return
	}
	s.b.streams[s.session] = list
}

// Query sends q to an agent and waits until it responds or ctx is done.
func (b *Broker) Query(ctx context.Context, agent string, q *manager.DNSRequest) (*manager.DNSResponse, error) {
	w, key, err := b.enqueue(agent, q)
	if err != nil {
		return nil, err
	}
	defer b.removePending(agent, key)
	select {
	case a := <-w.answer:
		return a, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// enqueue puts q on the agent's newest stream. To tell identical queries apart, it
// stores a correlation ID in ManagerInstallId, which agents echo unread.
func (b *Broker) enqueue(agent string, q *manager.DNSRequest) (*pendingQuery, string, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	list := b.streams[agent]
	if len(list) == 0 {
		return nil, "", ErrNoStream
	}
	if len(b.pending[agent]) >= maxPending {
		b.dropped.Add(1)
		return nil, "", ErrBusy
	}
	b.next++
	key := strconv.FormatUint(b.next, 36)
	q = proto.CloneOf(q)
	q.Session = &manager.SessionInfo{SessionId: q.GetSession().GetSessionId(), ManagerInstallId: key}
	select {
	case list[len(list)-1].queue <- q:
	default:
		b.dropped.Add(1)
		return nil, "", ErrBusy
	}
	if b.pending[agent] == nil {
		b.pending[agent] = make(map[string]*pendingQuery)
	}
	w := &pendingQuery{query: q, answer: make(chan *manager.DNSResponse, 1)}
	b.pending[agent][key] = w
	return w, key, nil
}

func (b *Broker) removePending(agent, key string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.pending[agent], key)
	if len(b.pending[agent]) == 0 {
		delete(b.pending, agent)
	}
}

// Answer delivers an agent's response and reports whether a query was waiting for
// it. Without a correlation ID, it matches the oldest query of the same name and
// type.
func (b *Broker) Answer(a *manager.DNSAgentResponse) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	agent, q := a.GetSession().GetSessionId(), a.GetRequest()
	key := q.GetSession().GetManagerInstallId()
	w := b.pending[agent][key]
	if key == "" {
		w, key = b.oldestMatch(agent, q)
	}
	if w == nil || w.query.GetName() != q.GetName() || w.query.GetType() != q.GetType() {
		b.dropped.Add(1)
		return false
	}
	delete(b.pending[agent], key)
	w.answer <- a.GetResponse() // buffered, and written only once
	return true
}

// oldestMatch returns the agent's oldest pending query with q's name and type. The
// caller must hold b.mu.
func (b *Broker) oldestMatch(agent string, q *manager.DNSRequest) (found *pendingQuery, key string) {
	least := uint64(0)
	for k, w := range b.pending[agent] {
		n, err := strconv.ParseUint(k, 36, 64)
		if err == nil && w.query.GetName() == q.GetName() && w.query.GetType() == q.GetType() && (found == nil || n < least) {
			found, key, least = w, k, n
		}
	}
	return found, key
}

// Dropped returns the number of queries and responses that were discarded.
func (b *Broker) Dropped() uint64 { return b.dropped.Load() }
