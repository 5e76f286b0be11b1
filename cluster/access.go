//go:build linux

package cluster

import (
	"context"

	"trivet/cluster/auth/grants"
	"trivet/cluster/kubernetes/login"
	"trivet/cluster/kubernetes/rbac"
	"trivet/internal/auth/pki"
	"trivet/internal/kube/kubeapi"
)

// wireAccess builds the authorizer.
func (s *Server) wireAccess(svc *services) {
	cfg := grants.Config{
		Core: s.engine, Upstream: s.cfg.Upstream.confinement(), AllowWithoutPolicies: s.cfg.AllowWithoutPolicies,
		IsLeader: s.replica.IsLeader, Audit: s.audit, Logger: s.log.With("component", "access"),
	}
	if k := s.cfg.Kubernetes; k != nil {
		reviewer := rbac.New(k.Client)
		s.wireLogin(svc, reviewer)
		cfg.RBAC, cfg.OwnNamespace = reviewer, k.Namespace
	}
	svc.access = grants.New(cfg)
	s.access = svc.access
	s.tasks = append(s.tasks, svc.access.Run)
}

// requireGrant returns an error if the caller of an RPC has no grant at all.
func (s *Server) requireGrant(ctx context.Context, namespace string) error {
	return s.access.RequireAny(ctx, grants.Caller(ctx), namespace)
}

// hasGrant may be handed out before wireAccess has run.
func (s *Server) hasGrant(id pki.ID, user kubeapi.User) bool {
	return s.access.HasGrant(grants.Subject{Identity: id.String(), User: user})
}

// wireLogin lets Kubernetes users log in.
func (s *Server) wireLogin(svc *services, reviewer *rbac.Reviewer) {
	signer := login.New(login.Config{
		Client: s.cfg.Kubernetes.Client, Cluster: s.local.Identity.Cluster, Check: reviewer.Check, Issue: s.issueLogin,
		IsLeader: s.replica.IsLeader, Audit: s.audit, Logger: s.log.With("component", "login"),
	})
	s.tasks = append(s.tasks, func(ctx context.Context) { reviewer.Run(ctx, svc.feeds) }, signer.Run,
		func(ctx context.Context) {
			reviewer.BindLogins(ctx, rbac.LoginConfig{
				Namespace: s.cfg.Kubernetes.Namespace,
				Verbs:     grants.VerbNames(),
				IsLeader:  s.replica.IsLeader,
				Logger:    s.log.With("component", "login"),
			})
		})
}
