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

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube"
	commandv1 "trivet/proto/trivet/command/v1"
)

// TTL is the lifetime of a certificate. It bounds how long a user's access outlasts a
// revoked credential or group membership, and equals that of a ServiceAccount token.
const TTL = time.Hour

const (
	// Rate (per second) and burst of one user's logins. CI jobs may share a user.
	loginRate  = 5
	loginBurst = 200
	// auditInterval keeps repeated logins from displacing other audit records.
	auditInterval = time.Minute
	auditTimeout  = time.Second
	// maxUsers bounds the histories. The least recently used one is evicted.
	maxUsers = 4096
)

// A history limits the logins of one user and their audit records.
type history struct {
	logins  *rate.Limiter
	records map[pki.Role]*rate.Sometimes
}

func (s *Signer) historyOf(name string) *history {
	s.mu.Lock()
	defer s.mu.Unlock()
	if h, ok := s.users.Get(name); ok {
		return h.(*history)
	}
	h := &history{logins: rate.NewLimiter(loginRate, loginBurst), records: map[pki.Role]*rate.Sometimes{}}
	for _, role := range pki.Roles() {
		h.records[role] = &rate.Sometimes{Interval: auditInterval}
	}
	s.users.Add(name, h)
	return h
}

// issue returns the certificate chain for the creator of req.
func (s *Signer) issue(ctx context.Context, req *request) ([]byte, error) {
	spec, user := req.Spec, userOf(req)
	if spec.Username == "" || slices.Contains(spec.Groups, "system:unauthenticated") {
		return nil, errs.New(codes.Unauthenticated, kube.ReasonUnauthorized, "anonymous users cannot log in").
			WithHint("check your credentials with `kubectl auth whoami`")
	}
	t := pki.Template{ID: pki.ID{Cluster: s.cfg.Cluster, Name: pki.KubernetesName(spec.Username)}, TTL: TTL, Attributes: string(user)}
	h := s.historyOf(t.ID.Name)
	if !h.logins.Allow() {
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
	chain, err := s.cfg.Issue(t, spec.Request)
	if err != nil {
		return nil, err
	}
	h.records[t.ID.Role].Do(func() { s.auditLogin(ctx, t.ID, req) })
	return chain, nil
}

func userOf(req *request) kube.User {
	info := authenticationv1.UserInfo{
		Username: req.Spec.Username, UID: req.Spec.UID, Groups: req.Spec.Groups, Extra: map[string]authenticationv1.ExtraValue{},
	}
	for key, values := range req.Spec.Extra {
		info.Extra[key] = authenticationv1.ExtraValue(values)
	}
	return kube.NewUser(info)
}

// chooseRole returns the first of the requested roles that user has.
func (s *Signer) chooseRole(ctx context.Context, req *request, user kube.User) (pki.Role, error) {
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

// auditLogin records a login. A failure does not prevent it: operators must be able to
// inspect a cluster that has no quorum.
func (s *Signer) auditLogin(ctx context.Context, id pki.ID, req *request) {
	ctx, cancel := context.WithTimeout(ctx, auditTimeout)
	defer cancel()
	record := &commandv1.RecordAudit{
		Class: commandv1.AuditClass_AUDIT_CLASS_SECURITY, Action: "identity.login", Subject: id.String(),
		Detail: fmt.Sprintf("groups %.200s", strings.Join(req.Spec.Groups, ",")),
	}
	if id.Role == pki.RoleClient {
		// Every developer and CI job logs in, and must not displace security records.
		record.Class = commandv1.AuditClass_AUDIT_CLASS_LIFECYCLE
	}
	if err := s.cfg.Audit(ctx, id.String(), userOf(req), record); err != nil {
		s.cfg.Logger.Warn("login is missing from the audit log", "identity", id.String(), "err", err)
	}
}
