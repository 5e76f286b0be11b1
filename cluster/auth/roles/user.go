package roles

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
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

// roleError explains that a call needs one of the allowed roles.
func roleError(id pki.ID, call string, allowed []pki.Role) error {
	err := errs.New(codes.PermissionDenied, ReasonRole, "role %s may not call %s", id.Role, call)
	if user, ok := strings.CutPrefix(id.Name, pki.KubernetesPrefix); ok {
		for _, role := range []pki.Role{pki.RoleViewer, pki.RoleDebug, pki.RoleOperator} {
			if slices.Contains(allowed, role) {
				err.Message += ": missing RBAC rule " + kube.RoleRule(string(role)).String()
				return err.WithHint("%s", kube.RoleDenied(user, string(role)).Hint)
			}
		}
	}
	return err.WithHint("use a certificate with one of the roles %v", allowed)
}
