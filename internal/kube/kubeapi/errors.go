package kubeapi

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"path"

	"google.golang.org/grpc/codes"
	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"trivet/internal/errs"
	"trivet/internal/kube"
)

// Explain converts the error of a request that needs rule into an error for users. The
// result wraps err, so functions such as apierrors.IsNotFound still apply. Explain
// returns nil if err is nil.
func Explain(err error, rule kube.Rule) error {
	var status apierrors.APIStatus
	switch {
	case err == nil || errors.Is(err, context.Canceled):
		return err
	case apierrors.IsForbidden(err):
		return errs.New(codes.PermissionDenied, kube.ReasonForbidden, "missing RBAC rule %s: %w", rule, err).
			WithHint("ask a cluster administrator to grant the rule")
	case apierrors.IsUnauthorized(err):
		return errs.New(codes.Unauthenticated, kube.ReasonUnauthorized, "the Kubernetes API server rejected the credentials: %w", err).
			WithHint("check them with `kubectl auth whoami`")
	case errors.As(err, &status) && status.Status().Code < http.StatusInternalServerError && !apierrors.IsTooManyRequests(err):
		return fmt.Errorf("%s %s: %w", rule.Verb, path.Join(rule.Resource, rule.Name), err)
	}
	return errs.New(codes.Unavailable, kube.ReasonUnavailable, "the Kubernetes API server is unavailable: %w", err).
		WithHint("check it with `kubectl get --raw /readyz`")
}
