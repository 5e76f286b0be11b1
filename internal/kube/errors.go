package kube

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"path"

	"google.golang.org/grpc/codes"
	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"trivet/internal/errs"
)

// Error reasons.
const (
	ReasonForbidden    = "KUBERNETES_FORBIDDEN"
	ReasonUnauthorized = "KUBERNETES_UNAUTHORIZED"
	ReasonUnavailable  = "KUBERNETES_UNAVAILABLE"
)

// A Rule is the RBAC permission that a request needs. Namespace and Name may be empty.
type Rule struct{ Verb, Group, Resource, Namespace, Name string }

// String returns the rule in the YAML of a Role, followed by its scope.
func (r Rule) String() string {
	s := fmt.Sprintf("{apiGroups: [%q], resources: [%s], verbs: [%s]", r.Group, r.Resource, r.Verb)
	if r.Name != "" {
		s += fmt.Sprintf(", resourceNames: [%s]", r.Name)
	}
	if r.Namespace == "" {
		return s + "} cluster-wide"
	}
	return s + "} in namespace " + r.Namespace
}

// Explain converts the error of a request that needs rule into an error for users. The
// result wraps err, so functions such as apierrors.IsNotFound still apply. Explain
// returns nil if err is nil.
func Explain(err error, rule Rule) error {
	var status apierrors.APIStatus
	switch {
	case err == nil || errors.Is(err, context.Canceled):
		return err
	case apierrors.IsForbidden(err):
		return errs.New(codes.PermissionDenied, ReasonForbidden, "missing RBAC rule %s: %w", rule, err).
			WithHint("ask a cluster administrator to grant the rule")
	case apierrors.IsUnauthorized(err):
		return errs.New(codes.Unauthenticated, ReasonUnauthorized, "the Kubernetes API server rejected the credentials: %w", err).
			WithHint("check them with `kubectl auth whoami`")
	case errors.As(err, &status) && status.Status().Code < http.StatusInternalServerError && !apierrors.IsTooManyRequests(err):
		return fmt.Errorf("%s %s: %w", rule.Verb, path.Join(rule.Resource, rule.Name), err)
	}
	return errs.New(codes.Unavailable, ReasonUnavailable, "the Kubernetes API server is unavailable: %w", err).
		WithHint("check it with `kubectl get --raw /readyz`")
}
