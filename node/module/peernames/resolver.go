package peernames

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"

	nodev1 "trivet/proto/trivet/node/v1"
)

const (
	// validity is for how long after an answer the address is assumed to keep its owner. A
	// runtime takes longer to stop a pod and start another with its address.
	validity = 2 * time.Second
	// renewalAge is the age at which an answer in use is asked for again.
	renewalAge = 1500 * time.Millisecond
	// A new pod may send before the servers know its address, so for reportLag an address
	// without an owner is asked for every retryAge.
	reportLag, retryAge = 10 * time.Second, 250 * time.Millisecond
	// idleAge is the age at which an answer is dropped. With the rates, it bounds the cache.
	idleAge = 5 * time.Second

	// The addresses per second that a namespace may ask for, without and with a known owner.
	// The bursts are those of burstSeconds.
	unknownRate, knownRate, burstSeconds = 200, 1000, 5
	// The rows of a namespace may delay a module for one part in waitDivisor of the time, and
	// run ahead of that by waitBurst.
	waitDivisor, waitBurst = 10, 2 * time.Second

	// callRate limits the calls per second, and maxQueries is the servers' limit for one.
	callRate, maxQueries = 20, 1024
	callTimeout          = 3 * time.Second
)

// A ResolveFunc calls ResolvePeers on a server.
type ResolveFunc func(context.Context, *nodev1.ResolvePeersRequest) (*nodev1.ResolvePeersResponse, error)

// A Resolver holds the answers that the lookups of all modules share. It is safe for
// concurrent use.
type Resolver struct {
	resolve ResolveFunc
	wake    chan struct{} // signals a queue that is not empty

	mu     sync.Mutex
	scopes map[string]*scope // guarded by mu; by namespace
	queue  []*entry          // guarded by mu
	// answered is closed and replaced after each call, and err is that call's. mu guards both.
	answered chan struct{}
	err      error
}

// A scope holds the addresses that the rows of one namespace have asked for.
type scope struct {
	namespace      string
	entries        map[netip.Addr]*entry
	unknown, known *rate.Limiter
	// paidUntil is when the delays so far are within the namespace's share.
	paidUntil time.Time
}

// An entry is what is known about an address.
type entry struct {
	scope   *scope
	addr    netip.Addr
	created time.Time
	queued  bool // also while its call is in progress

	// The answer was given between sent and received. They are zero without one.
	answer         *nodev1.PeerAnswer
	sent, received time.Time
}

// New returns a Resolver. The caller must call [Resolver.Run].
func New(resolve ResolveFunc) *Resolver {
	return &Resolver{resolve: resolve, wake: make(chan struct{}, 1), scopes: make(map[string]*scope), answered: make(chan struct{})}
}

// Run asks the servers for the queued addresses until ctx is done.
func (r *Resolver) Run(ctx context.Context) {
	calls := rate.NewLimiter(callRate, callRate)
	tick := time.NewTicker(idleAge)
	defer tick.Stop()
	for {
		select {
		case <-r.wake:
			if calls.Wait(ctx) == nil {
				r.ask(ctx)
			}
		case <-tick.C:
			r.prune()
		case <-ctx.Done():
			return
		}
	}
}

// ask makes one call for the oldest entries of the queue.
func (r *Resolver) ask(ctx context.Context) {
	r.mu.Lock()
	batch := slices.Clone(r.queue[:min(len(r.queue), maxQueries)])
	r.mu.Unlock()
	if len(batch) == 0 {
		return
	}
	req := new(nodev1.ResolvePeersRequest)
	for _, e := range batch {
		req.Queries = append(req.Queries, &nodev1.PeerQuery{Namespace: e.scope.namespace, Address: e.addr.AsSlice()})
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	sent := time.Now()
	resp, err := r.resolve(ctx, req)
	if n := len(resp.GetAnswers()); err == nil && n != len(batch) {
		err = fmt.Errorf("got %d answers for %d addresses", n, len(batch))
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	if err != nil {
		batch = r.queue // later rows ask again
	}
	for i, e := range batch {
		e.queued = false
		if err == nil {
			e.answer, e.sent, e.received = resp.GetAnswers()[i], sent, time.Now()
		}
	}
	r.queue, r.err = slices.Delete(r.queue, 0, len(batch)), err
	close(r.answered)
	r.answered = make(chan struct{})
	if len(r.queue) > 0 {
		r.signal()
	}
}

func (r *Resolver) signal() {
	select {
	case r.wake <- struct{}{}:
	default:
	}
}

func (r *Resolver) prune() {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	for namespace, s := range r.scopes {
		maps.DeleteFunc(s.entries, func(_ netip.Addr, e *entry) bool { return !e.queued && now.Sub(e.sent) > idleAge })
		if len(s.entries) == 0 && s.paidUntil.Before(now) {
			delete(r.scopes, namespace)
		}
	}
}

// findLocked returns the entry for an address, and queues it if its answer is missing or
// about to expire. It returns nil if the namespace may not ask for another address.
func (r *Resolver) findLocked(namespace []byte, addr netip.Addr, now time.Time) *entry {
	s := r.scopes[string(namespace)]
	if s == nil {
		s = &scope{
			namespace: string(namespace), entries: make(map[netip.Addr]*entry),
			unknown: rate.NewLimiter(unknownRate, burstSeconds*unknownRate), known: rate.NewLimiter(knownRate, burstSeconds*knownRate),
		}
		r.scopes[s.namespace] = s
	}
	e := s.entries[addr]
	if e != nil && !e.isDue(now) {
		return e
	}
	budget := s.unknown
	if e != nil && e.hasOwner() {
		budget = s.known
	}
	if !budget.AllowN(now, 1) {
		return e
	}
	if e == nil {
		e = &entry{scope: s, addr: addr, created: now}
		s.entries[addr] = e
	}
	e.queued, r.queue = true, append(r.queue, e)
	r.signal()
	return e
}

// hasOwner reports whether the address has an owner at present.
func (e *entry) hasOwner() bool {
	return e.addr.IsLoopback() || slices.ContainsFunc(e.answer.GetOwners(), func(o *nodev1.PeerOwner) bool { return o.GetEndAge() == 0 })
}

func (e *entry) isDue(now time.Time) bool {
	switch age := now.Sub(e.sent); {
	case e.queued || age < retryAge:
		return false
	case age < renewalAge:
		return now.Sub(e.created) < reportLag && !e.hasOwner()
	}
	return true
}

// covers reports whether e, which may be nil, has an answer for a row's time.
func (e *entry) covers(at time.Time) bool {
	return e != nil && e.answer != nil && at.Sub(e.sent) < validity
}

// findOwner returns the owner at a time that e covers, or nil.
func (e *entry) findOwner(at time.Time) *nodev1.PeerOwner {
	for _, o := range e.answer.GetOwners() {
		started := o.GetStartAge() == 0 || e.received.Sub(at) <= time.Duration(o.GetStartAge())
		ended := o.GetEndAge() != 0 && e.sent.Sub(at) < time.Duration(o.GetEndAge())
		if started && !ended {
			return o
		}
	}
	return nil
}

// mayWaitLocked reports whether a row should wait for the answer about e, which may be nil.
func (r *Resolver) mayWaitLocked(e *entry, now time.Time) bool {
	return e != nil && e.queued && r.err == nil && e.scope.paidUntil.Sub(now) < waitDivisor*waitBurst
}

// awaitLocked waits until the entries have answers, or for limit, and charges their namespaces.
// It releases mu meanwhile.
func (r *Resolver) awaitLocked(entries []*entry, limit time.Duration) {
	began := time.Now()
	timeout := time.NewTimer(limit)
	defer timeout.Stop()
	for expired := false; !expired && slices.ContainsFunc(entries, func(e *entry) bool { return e.queued }); {
		answered := r.answered
		r.mu.Unlock()
		select {
		case <-answered:
		case <-timeout.C:
			expired = true
		}
		r.mu.Lock()
	}
	now, charged := time.Now(), make(map[*scope]bool)
	for _, e := range entries {
		if s := e.scope; !charged[s] {
			s.paidUntil, charged[s] = now.Add(max(s.paidUntil.Sub(now), 0)+waitDivisor*now.Sub(began)), true
		}
	}
}
