//go:build linux

package rbac

import (
	"context"
	"crypto/sha256"
	"errors"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	authenticationv1 "k8s.io/api/authentication/v1"
	"k8s.io/utils/lru"

	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/limit"
)

// maxTokens bounds the cache of valid tokens. It evicts the least recently used.
const maxTokens = 1024

// Rate (per second) and burst of reviews for unknown tokens, which anybody can send.
const unknownTokenRate, unknownTokenBurst = 50, 200

// Tokens authenticates bearer tokens with TokenReviews. It is safe for concurrent use.
type Tokens struct {
	client  *kubeapi.Client
	unknown *limit.Rate
	slots   *semaphore.Weighted
	valid   *lru.Cache // SHA-256 of a token to reviewedToken
}

type reviewedToken struct {
	user authenticationv1.UserInfo
	at   time.Time
}

// NewTokens returns a Tokens with an empty cache.
func NewTokens(client *kubeapi.Client) *Tokens {
	return &Tokens{
		client: client, unknown: limit.NewRate(unknownTokenRate, unknownTokenBurst),
		slots: semaphore.NewWeighted(maxReviews), valid: lru.New(maxTokens),
	}
}

// Review returns the owner of a token, which the caller must not modify. The error has
// the code Unauthenticated only if the API server rejects the token.
func (t *Tokens) Review(ctx context.Context, token string) (user authenticationv1.UserInfo, err error) {
	key, now := sha256.Sum256([]byte(token)), time.Now()
	cached, _ := t.valid.Get(key)
	if r, ok := cached.(reviewedToken); ok && now.Sub(r.at) < allowTTL {
		return r.user, nil
	}
	if cached == nil && !t.unknown.AllowSource(ctx) {
		return user, unavailable(errors.New("too many requests with unknown bearer tokens"))
	}
	ctx, cancel := context.WithTimeout(ctx, reviewTimeout)
	defer cancel()
	if err := t.slots.Acquire(ctx, 1); err != nil {
		return user, unavailable(err)
	}
	defer t.slots.Release(1)
	review := &authenticationv1.TokenReview{Spec: authenticationv1.TokenReviewSpec{Token: token}}
	if err := t.client.Create(ctx, kubeapi.TokenReviews, "", review); err != nil {
		return user, unavailable(err)
	}
	if !review.Status.Authenticated {
		t.valid.Remove(key)
		return user, errs.New(codes.Unauthenticated, kube.ReasonUnauthorized, "the Kubernetes API server rejected the bearer token").
			WithHint("check it with `kubectl auth whoami`")
	}
	t.valid.Add(key, reviewedToken{review.Status.User, now})
	return review.Status.User, nil
}
