//go:build linux

package rbac

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/sync/singleflight"
	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	authorizationv1 "k8s.io/api/authorization/v1"
	"k8s.io/utils/lru"

	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/limit"
)

const (
	// allowTTL is the main part of the 30 s within which a revocation takes effect.
	allowTTL = 10 * time.Second
	denyTTL  = 2 * time.Second
	// recheckDenyTTL is longer, because every open watch asks again about what it may not see.
	recheckDenyTTL = 25 * time.Second
	// slowReview is about as long as a node's recheck waits for an answer.
	slowReview = 250 * time.Millisecond
	// reviewTimeout includes the wait for one of the maxReviews slots.
	reviewTimeout = 4 * time.Second
	maxReviews    = 32
	// A namespace's administrator can make its reviews take seconds, so they get only some slots.
	maxNamespaceReviews = maxReviews / 4
	// maxReviewBytes bounds a response. A denial lists the missing roles of the namespace's bindings,
	// whose names have no limit.
	maxReviewBytes = 256 << 10
	// maxDecisions bounds the cache at about 10 MiB. It evicts the least recently used.
	maxDecisions = 50_000
	// maxQueued bounds the reviews that wait or run in a lane. Of those, one user's requests may
	// have maxUserReviews, which suffices for dozens of CI jobs that start together, and one
	// node's rechecks maxNodeReviews in each namespace.
	maxQueued, maxUserReviews, maxNodeReviews = 16_384, 512, 64
	// Rate (per second) and burst of the reviews for one user's requests. The burst lists the
	// namespaces of a user with many bindings.
	userRate, userBurst = 100, 1000
	// The same for the rechecks of one user's access on all nodes. A rule that is in use needs
	// one review in allowTTL.
	heldRate, heldBurst = 200, 2000
	// maxRates bounds the rates that are remembered. Evicting one only refills it.
	maxRates = 16_384
)

// A Reviewer makes and caches SubjectAccessReviews. It is safe for concurrent use.
type Reviewer struct {
	client *kube.Client
	// reviews is client with the limit maxReviewBytes.
	reviews   *kube.Client
	now       func() time.Time
	decisions *lru.Cache
	bindings  *bindings
	// Rechecks have their own lanes, so that a flood of requests cannot delay revocation.
	requests, rechecks, nodeRechecks lane

	mu    sync.Mutex // serializes insertion into rates
	rates *lru.Cache // *rate.Limiter by user name or heldKey

	hits, allowed, denied, failed atomic.Uint64
}

// A lane limits concurrent reviews and merges identical ones.
type lane struct {
	slots   *semaphore.Weighted
	queued  *limit.Quota[string]
	flights singleflight.Group

	mu         sync.Mutex
	namespaces map[string]*namespaceSlots // guarded by mu; those with reviews
}

type namespaceSlots struct {
	*semaphore.Weighted
	reviews int // waiting or running; guarded by lane.mu
}

func newLane(perCaller, total int) lane {
	return lane{
		slots: semaphore.NewWeighted(maxReviews), queued: limit.NewQuota[string](perCaller, total),
		namespaces: make(map[string]*namespaceSlots),
	}
}

// withSlot calls review once it has a slot of the namespace and one of the lane. Only the
// cluster's administrators control the empty namespace, which has no limit of its own.
func (l *lane) withSlot(ctx context.Context, rule kube.Rule, review func() error) error {
	if rule.Namespace != "" {
		slots := l.countReviews(rule.Namespace, 1)
		defer l.countReviews(rule.Namespace, -1)
		if err := slots.Acquire(ctx, 1); err != nil {
			return kube.Explain(err, rule)
		}
		defer slots.Release(1)
	}
	if err := l.slots.Acquire(ctx, 1); err != nil {
		return kube.Explain(err, rule)
	}
	defer l.slots.Release(1)
	return review()
}

// countReviews adds delta to the reviews of a namespace, and returns its slots.
func (l *lane) countReviews(namespace string, delta int) *namespaceSlots {
	l.mu.Lock()
	defer l.mu.Unlock()
	slots := l.namespaces[namespace]
	if slots == nil {
		slots = &namespaceSlots{Weighted: semaphore.NewWeighted(maxNamespaceReviews)}
		l.namespaces[namespace] = slots
	}
	slots.reviews += delta
	if slots.reviews == 0 {
		delete(l.namespaces, namespace)
	}
	return slots
}

type decision struct {
	allowed    bool
	at         time.Time
	generation uint64 // of the bindings
	// slow is set if the answer took longer than slowReview.
	slow bool
}

// New returns a Reviewer. Candidates requires a concurrent call to Run.
func New(client *kube.Client) (*Reviewer, error) {
	reviews, err := client.LimitResponses(maxReviewBytes)
	if err != nil {
		return nil, err
	}
	return &Reviewer{
		client: client, reviews: reviews, now: time.Now,
		decisions: lru.New(maxDecisions), bindings: newBindings(), rates: lru.New(maxRates),
		requests: newLane(maxUserReviews, maxQueued), nodeRechecks: newLane(maxNodeReviews, maxQueued),
		rechecks: newLane(math.MaxInt, math.MaxInt), // bounded by the server's streams and intercepts
	}, nil
}

// Check reports whether user has rule. An error means that the answer is unknown; it
// never has the code PermissionDenied.
func (r *Reviewer) Check(ctx context.Context, user kube.User, rule kube.Rule) (bool, error) {
	return r.decide(ctx, &r.requests, "", user, rule)
}

// Recheck is like Check, for access that is already in use. node names the node that asks,
// and is empty for the server's own checks. If the user has more access in use on nodes
// than its rate of reviews covers, the error has the code PermissionDenied.
func (r *Reviewer) Recheck(ctx context.Context, node string, user kube.User, rule kube.Rule) (bool, error) {
	if node != "" {
		return r.decide(ctx, &r.nodeRechecks, node, user, rule)
	}
	return r.decide(ctx, &r.rechecks, "", user, rule)
}

func (r *Reviewer) decide(ctx context.Context, l *lane, node string, user kube.User, rule kube.Rule) (bool, error) {
	key := sha256.Sum256(fmt.Appendf(nil, "%q %s", []string{rule.Verb, rule.Group, rule.Resource, rule.Namespace, rule.Name}, user))
	if cached, ok := r.decisions.Get(key); ok && r.isFresh(l, cached.(decision), user, rule) {
		r.hits.Add(1)
		return cached.(decision).allowed, nil
	}
	if err := ctx.Err(); err != nil {
		return false, err
	}
	// Nodes share no flights, or one that exceeds its quota would fail the others.
	result := l.flights.DoChan(string(key[:])+node, func() (any, error) {
		// Other callers may be waiting for this review.
		ctx, start := context.WithoutCancel(ctx), r.now()
		d, err := r.review(ctx, l, node, user, rule)
		unanswered := err != nil && !errors.Is(err, errTooMuchHeld)
		if unanswered && l != &r.requests && rule.Namespace != "" && !r.bindings.mayGrant(user, rule) {
			d, err = r.reviewUnbound(ctx, user, rule)
		}
		d.slow = r.now().Sub(start) > slowReview
		switch {
		case errors.Is(err, errTooMuchHeld):
			return false, err
		case err != nil:
			r.failed.Add(1)
			return false, unavailable(err)
		case d.allowed:
			r.allowed.Add(1)
		default:
			r.denied.Add(1)
		}
		r.decisions.Add(key, d)
		return d.allowed, nil
	})
	select {
	case res := <-result:
		return res.Val.(bool), res.Err
	case <-ctx.Done():
		return false, ctx.Err()
	}
}

// reviewUnbound rechecks a rule that no watched binding grants, after its review has failed. A
// namespace's administrator can make all of its reviews fail. So a second failure is a denial, if the
// API server answers a question that no namespace can slow both before and after it.
func (r *Reviewer) reviewUnbound(ctx context.Context, user kube.User, rule kube.Rule) (decision, error) {
	everywhere := rule
	everywhere.Namespace = ""
	if d, err := r.review(ctx, &r.rechecks, "", user, everywhere); err != nil || d.allowed {
		return d, err
	}
	if d, err := r.review(ctx, &r.rechecks, "", user, rule); err == nil {
		return d, nil
	}
	return r.review(ctx, &r.rechecks, "", user, everywhere)
}

// isFresh reports whether d may be reused. Any RBAC change expires the denials, so a new
// binding works at once.
func (r *Reviewer) isFresh(l *lane, d decision, user kube.User, rule kube.Rule) bool {
	age := r.now().Sub(d.at)
	if d.allowed {
		return age < allowTTL
	}
	// Rechecks see a slow denial only in the cache, from which an unrelated change must not remove it.
	if d.slow && l != &r.requests && age < recheckDenyTTL && !r.bindings.mayGrant(user, rule) {
		return true
	}
	ttl := denyTTL
	if l == &r.rechecks {
		ttl = recheckDenyTTL
	}
	return age < ttl && d.generation == r.bindings.generation.Load()
}

func (r *Reviewer) review(ctx context.Context, l *lane, node string, user kube.User, rule kube.Rule) (decision, error) {
	ctx, cancel := context.WithTimeout(ctx, reviewTimeout)
	defer cancel()
	info, err := user.Info()
	if err != nil {
		return decision{}, fmt.Errorf("decode user: %w", err)
	}
	caller := info.Username
	if node != "" {
		if !r.admitHeld(info.Username, rule) {
			return decision{}, errTooMuchHeld
		}
		// A slow namespace must not delay the node's other rechecks.
		caller = fmt.Sprintf("node %s in namespace %q", node, rule.Namespace)
	}
	if !l.queued.TryAcquire(caller) {
		return decision{}, tooManyChecks(caller)
	}
	defer l.queued.Release(caller)
	// Only requests wait, because rechecks must not be late.
	if l == &r.requests {
		if err := r.rateOf(caller, userRate, userBurst).Wait(ctx); err != nil {
			return decision{}, tooManyChecks(caller)
		}
	}
	review := &authorizationv1.SubjectAccessReview{Spec: authorizationv1.SubjectAccessReviewSpec{
		User: info.Username, UID: info.UID, Groups: info.Groups, Extra: map[string]authorizationv1.ExtraValue{},
		ResourceAttributes: &authorizationv1.ResourceAttributes{
			Verb: rule.Verb, Group: rule.Group, Resource: rule.Resource, Namespace: rule.Namespace, Name: rule.Name,
		},
	}}
	for key, values := range info.Extra {
		review.Spec.Extra[key] = authorizationv1.ExtraValue(values)
	}
	d := decision{generation: r.bindings.generation.Load()}
	err = l.withSlot(ctx, rule, func() error { return r.reviews.Create(ctx, kube.SubjectAccessReviews, "", review) })
	d.allowed, d.at = review.Status.Allowed, r.now()
	if _, tooLong := errors.AsType[*http.MaxBytesError](err); tooLong {
		return d, nil // a denial, which only the namespace's own bindings can cause
	}
	return d, err
}

// errTooMuchHeld is a denial, because access that is not checked could not be revoked.
var errTooMuchHeld = errs.New(codes.PermissionDenied, "POD_ACCESS_REVOKED", "too many logins and workloads are in use at once").
	WithHint("close some connections, and use one login for all")

// A heldKey selects a rate of rechecks. Observing a namespace is counted apart, because others can
// bind a user to any number of such rules, and so is observing all, which each view asks.
type heldKey struct {
	user                  string
	observes, observesAll bool
}

// admitHeld reports whether the nodes may have another review for user.
func (r *Reviewer) admitHeld(user string, rule kube.Rule) bool {
	observes := rule.Verb == "observe"
	return r.rateOf(heldKey{user, observes, observes && rule.Namespace == ""}, heldRate, heldBurst).Allow()
}

func (r *Reviewer) rateOf(key lru.Key, perSecond rate.Limit, burst int) *rate.Limiter {
	r.mu.Lock()
	defer r.mu.Unlock()
	if limiter, ok := r.rates.Get(key); ok {
		return limiter.(*rate.Limiter)
	}
	limiter := rate.NewLimiter(perSecond, burst)
	r.rates.Add(key, limiter)
	return limiter
}

func tooManyChecks(caller string) error {
	return errs.New(codes.ResourceExhausted, kube.ReasonUnavailable, "%s has too many checks in progress", caller).
		WithHint("make fewer requests at once")
}

// unavailable wraps the failure of one of the server's own requests, which must not be
// mistaken for a denial of the user.
func unavailable(err error) error {
	return errs.New(codes.FailedPrecondition, kube.ReasonUnavailable, "the trivet server cannot check permissions: %s", err.Error()).
		WithHint("%s", errs.From(err).Hint)
}

// Stats returns the number of checks by result.
func (r *Reviewer) Stats() map[string]uint64 {
	return map[string]uint64{
		"cached": r.hits.Load(), "allowed": r.allowed.Load(), "denied": r.denied.Load(), "failed": r.failed.Load(),
	}
}
