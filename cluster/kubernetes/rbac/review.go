//go:build linux

package rbac

import (
	"context"
	"crypto/sha256"
	"fmt"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/sync/singleflight"
	"google.golang.org/grpc/codes"
	authorizationv1 "k8s.io/api/authorization/v1"
	"k8s.io/utils/lru"

	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/limit"
	"trivet/internal/runtime/panics"
)

const (
	// allowTTL is the main part of the 30 s within which a revocation takes effect.
	allowTTL = 10 * time.Second
	denyTTL  = 2 * time.Second
	// unboundTTL is how long rechecks reuse the denial of a rule that no binding grants. Every open
	// watch asks again about the rules that it was denied, and a late answer reaches a recheck
	// only by the cache.
	unboundTTL = 25 * time.Second
	// reviewTimeout includes the wait for one of the maxReviews slots of a lane.
	reviewTimeout = 4 * time.Second
	maxReviews    = 32
	// maxDecisions bounds the cache at about 10 MiB. It evicts the least recently used.
	maxDecisions = 50_000
	// maxQueued bounds the reviews that wait or run for requests, and separately the reviews for nodes.
	// One user may have maxUserReviews, which suffices for dozens of CI jobs that start together, and one node
	// maxNodeReviews. The server's own rechecks are bounded by its streams and intercepts.
	maxQueued, maxUserReviews, maxNodeReviews = 16_384, 1024, 256
)

// A Reviewer makes and caches SubjectAccessReviews. It is safe for concurrent use.
type Reviewer struct {
	client    *kubeapi.Client
	now       func() time.Time
	decisions *lru.Cache
	bindings  *bindings
	// Rechecks have their own lane, so that a flood of requests cannot delay revocation. Rechecks
	// without a namespace have a third lane, because [Reviewer.reviewUnbound] needs them when the second is full.
	requests, rechecks, clusterRechecks *semaphore.Weighted
	// userReviews and nodeReviews count the reviews that wait or run, by name.
	userReviews, nodeReviews *limit.Quota[string]
	flights                  singleflight.Group
}

// A question asks whether a user has a rule.
type question struct {
	user kubeapi.User
	rule kube.Rule
	// recheck marks access that is already in use. node is set if a node asks about it.
	recheck bool
	node    string
}

type decision struct {
	allowed    bool
	at         time.Time
	generation uint64 // of the bindings
}

// New returns a Reviewer. Candidates requires a concurrent call to Run.
func New(client *kubeapi.Client) *Reviewer {
	return &Reviewer{
		client: client, now: time.Now, decisions: lru.New(maxDecisions), bindings: newBindings(),
		requests:        semaphore.NewWeighted(maxReviews),
		rechecks:        semaphore.NewWeighted(maxReviews),
		clusterRechecks: semaphore.NewWeighted(maxReviews),
		userReviews:     limit.NewQuota[string](maxUserReviews, maxQueued),
		nodeReviews:     limit.NewQuota[string](maxNodeReviews, maxQueued),
	}
}

// Check reports whether user has rule. An error means that the answer is unknown; it
// never has the code PermissionDenied.
func (r *Reviewer) Check(ctx context.Context, user kubeapi.User, rule kube.Rule) (bool, error) {
	return r.decide(ctx, question{user: user, rule: rule})
}

// Recheck is like Check, for access that is already in use. node names the node that asks,
// and is empty for the server's own checks. It starts the review even if ctx is done, so that the
// next round of checks finds the answer in the cache, however far this round came.
func (r *Reviewer) Recheck(ctx context.Context, node string, user kubeapi.User, rule kube.Rule) (bool, error) {
	return r.decide(ctx, question{user: user, rule: rule, recheck: true, node: node})
}

func (r *Reviewer) decide(ctx context.Context, q question) (bool, error) {
	rule := q.rule
	key := sha256.Sum256(fmt.Appendf(nil, "%q %s", []string{rule.Verb, rule.Group, rule.Resource, rule.Namespace, rule.Name}, q.user))
	if cached, ok := r.decisions.Get(key); ok && r.isFresh(cached.(decision), q) {
		return cached.(decision).allowed, nil
	}
	if err := ctx.Err(); err != nil && !q.recheck {
		return false, err
	}
	// Lanes and nodes share no flights, or a lane or node at its limit would fail the others.
	result := r.flights.DoChan(fmt.Sprintf("%s %t %s", key, q.recheck, q.node), func() (allowed any, err error) {
		defer panics.Recover(func(panicked error) { allowed, err = false, panicked })
		ctx := context.WithoutCancel(ctx) // other callers may be waiting for this review
		d, err := r.review(ctx, q)
		if err != nil && q.recheck && rule.Namespace != "" && !r.bindings.mayGrant(q.user, rule) {
			d, err = r.reviewUnbound(ctx, q.user, rule)
		}
		if err != nil {
			return false, unavailable(err)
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

// reviewUnbound rechecks a rule that no watched binding grants, after its review has failed. Slow
// reviews must not prevent revocation, and an outage must not cause it. So a second failure is a
// denial, if the API server answers a question without a namespace both before and after it.
func (r *Reviewer) reviewUnbound(ctx context.Context, user kubeapi.User, rule kube.Rule) (decision, error) {
	here := question{user: user, rule: rule, recheck: true}
	everywhere := here
	everywhere.rule.Namespace = ""
	if d, err := r.review(ctx, everywhere); err != nil || d.allowed {
		return d, err
	}
	if d, err := r.review(ctx, here); err == nil {
		return d, nil
	}
	return r.review(ctx, everywhere)
}

// isFresh reports whether d may be reused. A new binding works at once.
func (r *Reviewer) isFresh(d decision, q question) bool {
	switch age := r.now().Sub(d.at); {
	case d.allowed:
		return age < allowTTL
	case age < denyTTL && d.generation == r.bindings.generation.Load():
		return true
	default:
		return q.recheck && age < unboundTTL && !r.bindings.mayGrant(q.user, q.rule)
	}
}

// review asks the API server.
func (r *Reviewer) review(ctx context.Context, q question) (decision, error) {
	ctx, cancel := context.WithTimeout(ctx, reviewTimeout)
	defer cancel()
	info, err := q.user.Info()
	if err != nil {
		return decision{}, fmt.Errorf("decode user: %w", err)
	}
	rule := q.rule
	lane, quota, caller := r.requests, r.userReviews, info.Username
	if q.recheck {
		lane, quota, caller = r.rechecks, r.nodeReviews, q.node
		if rule.Namespace == "" {
			// Checks of namespaces must not keep the revocation of a role from being noticed.
			lane, caller = r.clusterRechecks, q.node+" (roles)"
		}
	}
	if isServer := q.recheck && q.node == ""; !isServer {
		if !quota.TryAcquire(caller) {
			return decision{}, errs.Errorf(codes.ResourceExhausted, "%s has too many checks in progress", caller).
				WithHint("make fewer requests at once")
		}
		defer quota.Release(caller)
	}
	if err := lane.Acquire(ctx, 1); err != nil {
		return decision{}, kubeapi.Explain(err, rule)
	}
	defer lane.Release(1)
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
	err = r.client.Create(ctx, kubeapi.SubjectAccessReviews, "", review)
	d.allowed, d.at = review.Status.Allowed, r.now()
	return d, err
}

// unavailable wraps the failure of one of the server's own requests, which must not be
// mistaken for a denial of the user.
func unavailable(err error) error {
	return errs.New(codes.FailedPrecondition, kube.ReasonUnavailable, "the trivet server cannot check permissions: %s", err.Error()).
		WithHint("%s", errs.From(err).Hint)
}
