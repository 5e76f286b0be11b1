package roles

import (
	"context"

	"trivet/internal/auth/pki"
	"trivet/internal/kube"
)

type userKey struct{}

// User returns the Kubernetes user that makes an RPC, or "" for any other caller.
func User(ctx context.Context) kube.User {
	if user, ok := ctx.Value(userKey{}).(kube.User); ok || !Caller(ctx).IsKubernetes() {
		return user
	}
	leaf := Certificate(ctx)
	if leaf == nil {
		return ""
	}
	return kube.User(pki.Attributes(leaf))
}

// WithUser returns a context for which User returns user. It is for callers that
// authenticate without a certificate.
func WithUser(ctx context.Context, user kube.User) context.Context {
	return context.WithValue(ctx, userKey{}, user)
}
