package login

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	authenticationv1 "k8s.io/api/authentication/v1"

	"trivet/cluster/audit"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
)

// TTL is the lifetime of a certificate. It bounds how long a user's access outlasts a
// revoked credential or group membership, and equals the lifetime of a ServiceAccount token.
const TTL = time.Hour

const (
	// Rate (per second) and burst of one user's logins. CI jobs may share a user.
	loginRate  = 5
	loginBurst = 200
	// maxUsers bounds the limiters. The least recently used one is evicted.
	maxUsers = 4096
)

// limiterOf returns the limiter of one user's logins.
func (s *Signer) limiterOf(name string) *rate.Limiter {
	s.mu.Lock()
	defer s.mu.Unlock()
	if l, ok := s.users.Get(name); ok {
		return l.(*rate.Limiter)
	}
	l := rate.NewLimiter(loginRate, loginBurst)
	s.users.Add(name, l)
	return l
}

// issue returns the certificate chain for the creator of req.
func (s *Signer) issue(ctx context.Context, req *request) ([]byte, error) {
	spec, user := req.Spec, userOf(req)
	if spec.Username == "" || slices.Contains(spec.Groups, "system:unauthenticated") {
		return nil, errs.New(codes.Unauthenticated, kube.ReasonUnauthorized, "anonymous users cannot log in").
			WithHint("check your credentials with `kubectl auth whoami`")
	}
	t := pki.Template{ID: pki.ID{Cluster: s.cfg.Cluster, Name: pki.KubernetesName(spec.Username)}, TTL: TTL, Attributes: string(user)}
	logins := s.limiterOf(t.ID.Name)
	if !logins.Allow() {
		return nil, errs.New(codes.ResourceExhausted, "ENROLL_RATE", "user %q exceeded %d logins per second", spec.Username, loginRate).
			WithHint("try again shortly")
	}
	var err error
	t.ID.Role, err = s.chooseRole(ctx, req, user)
	if err != nil {
		return nil, err
	}
	if seconds := spec.ExpirationSeconds; seconds != nil {
		t.TTL = min(t.TTL, time.Duration(*seconds)*time.Second)
	}
	chain, err := s.cfg.Issue(ctx, t, spec.Request)
	if err != nil {
		return nil, err
	}
	// Logging in needs no grant, so the caller must not choose the number of lines.
	s.cfg.Audit.WriteRecurring(audit.Event{
		Identity: t.ID.String(), Action: "identity.login", Subject: t.ID.String(),
		Detail: fmt.Sprintf("groups %.200s", strings.Join(spec.Groups, ",")),
	})
	return chain, nil
}

func userOf(req *request) kubeapi.User {
	info := authenticationv1.UserInfo{
		Username: req.Spec.Username, UID: req.Spec.UID, Groups: req.Spec.Groups, Extra: map[string]authenticationv1.ExtraValue{},
	}
	for key, values := range req.Spec.Extra {
		info.Extra[key] = authenticationv1.ExtraValue(values)
	}
	return kubeapi.NewUser(info)
}

// chooseRole returns the first of the requested roles that user has.
func (s *Signer) chooseRole(ctx context.Context, req *request, user kubeapi.User) (pki.Role, error) {
	var suggested pki.Role
	for name := range strings.SplitSeq(cmp.Or(req.Annotations[kube.RolesAnnotation], string(pki.RoleClient)), ",") {
		role := pki.Role(strings.TrimSpace(name))
		if !role.IsUser() {
			return "", errs.Errorf(codes.InvalidArgument, "users cannot have the role %q", role).
				WithHint("request client, viewer, debug or operator")
		}
		if role == pki.RoleClient {
			return role, nil
		}
		if ok, err := s.cfg.Check(ctx, user, kube.RoleRule(string(role))); ok || err != nil {
			return role, err
		}
		// Suggest the least privilege that suffices.
		if suggested == "" || suggested == pki.RoleOperator {
			suggested = role
		}
	}
	return "", kube.RoleDenied(req.Spec.Username, string(suggested))
}
