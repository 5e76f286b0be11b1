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

	"trivet/internal/notify"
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
	// idleAge is the age at which an answer is dropped. One that names an owner is kept for
	// namedAge, and during an outage, in case the servers cannot be asked again.
	idleAge, namedAge = 5 * time.Second, 10 * time.Minute

	// maxEntries bounds the cache and the queue.
	maxEntries = 16384
	// Rows may wait for one part in waitDivisor of the time, and run ahead of that by waitBurst.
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

	mu      sync.Mutex
	entries map[query]*entry // guarded by mu
	queue   []*entry         // guarded by mu
	// waitedUntil is when the waiting so far is within its part of the time. mu guards it.
	waitedUntil time.Time
	// answered is broadcast after each call, and err is that call's. mu guards both.
	answered notify.Signal
	err      error
}

// A query is an address in the rows of a namespace. The answer depends on both.
type query struct {
	namespace string
	addr      netip.Addr
}

// An entry is the cached answer for an address.
type entry struct {
	query
	created time.Time
	queued  bool // also while its call is in progress

	// The answer was given between sent and received. They are zero without one.
	answer         *nodev1.PeerAnswer
	sent, received time.Time
}

// New returns a Resolver. The caller must call [Resolver.Run].
func New(resolve ResolveFunc) *Resolver {
	return &Resolver{resolve: resolve, wake: make(chan struct{}, 1), entries: make(map[query]*entry)}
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
		req.Queries = append(req.Queries, &nodev1.PeerQuery{Namespace: e.namespace, Address: e.addr.AsSlice()})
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
	r.answered.Broadcast()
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
	now, hasRoom := time.Now(), len(r.entries) < maxEntries/2
	maps.DeleteFunc(r.entries, func(_ query, e *entry) bool {
		age := now.Sub(e.sent)
		if hasRoom && e.hasOwner() {
			return !e.queued && r.err == nil && age > namedAge
		}
		return !e.queued && age > idleAge
	})
}

// findLocked returns the entry for an address, and queues it if its answer is missing or
// about to expire. It returns nil if the cache is full.
func (r *Resolver) findLocked(namespace []byte, addr netip.Addr, now time.Time) *entry {
	e := r.entries[query{string(namespace), addr}]
	switch {
	case e == nil && len(r.entries) == maxEntries:
		return nil
	case e == nil:
		e = &entry{query: query{string(namespace), addr}, created: now}
		r.entries[e.query] = e
	case !e.isDue(now):
		return e
	case now.Sub(e.sent) > idleAge:
		e.created = now // a new pod may have the address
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

// findOwner returns the owner at a time, or nil. After e's validity, that is the last known one.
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
	return e != nil && e.queued && r.err == nil && r.waitedUntil.Sub(now) < waitDivisor*waitBurst
}

// awaitLocked waits until the entries have answers, or for limit. It releases mu meanwhile.
func (r *Resolver) awaitLocked(entries []*entry, limit time.Duration) {
	began := time.Now()
	timeout := time.NewTimer(limit)
	defer timeout.Stop()
	for expired := false; !expired && slices.ContainsFunc(entries, func(e *entry) bool { return e.queued }); {
		answered := r.answered.Next()
		r.mu.Unlock()
		select {
		case <-answered:
		case <-timeout.C:
			expired = true
		}
		r.mu.Lock()
	}
	now := time.Now()
	r.waitedUntil = now.Add(max(r.waitedUntil.Sub(now), 0) + waitDivisor*now.Sub(began))
}
