package roles

import (
	"context"

	"trivet/internal/auth/pki"
	"trivet/internal/kube/kubeapi"
)

type userKey struct{}

// User returns the Kubernetes user that makes an RPC, or "" for any other caller.
func User(ctx context.Context) kubeapi.User {
	if user, ok := ctx.Value(userKey{}).(kubeapi.User); ok || !Caller(ctx).IsKubernetes() {
		return user
	}
	leaf := Certificate(ctx)
	if leaf == nil {
		return ""
	}
	return kubeapi.User(pki.Attributes(leaf))
}

// WithUser returns a context for which User returns user. It is for callers that
// authenticate without a certificate.
func WithUser(ctx context.Context, user kubeapi.User) context.Context {
	return context.WithValue(ctx, userKey{}, user)
}
