//go:build linux

package operatorapi

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/audit"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/cluster/doctor"
	"trivet/internal/errs"
	"trivet/internal/runtime/selfprofile"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// Diagnose checks the parts of the cluster that the caller may see.
func (s *Service) Diagnose(ctx context.Context, _ *operatorv1.DiagnoseRequest) (*operatorv1.DiagnoseResponse, error) {
	var client *doctor.Client
	if caller := roles.Caller(ctx); !canSeeAll(caller) {
		visible, err := s.listScope(ctx, "")
		if err != nil {
			return nil, err
		}
		client = &doctor.Client{Identity: caller.String(), SeesNamespace: visible, SeesNode: func(node string) bool {
			isVisible := func(p catalog.Placement) bool { return visible(p.Namespace) }
			return slices.ContainsFunc(s.cfg.Catalog.PodsOn(node), isVisible) || visible("")
		}}
	}
	findings, err := s.cfg.Diagnosis.Diagnose(ctx, client)
	return &operatorv1.DiagnoseResponse{Findings: findings, Time: time.Now().UnixNano()}, err
}

// GetActors returns the leader's supervision tree.
func (s *Service) GetActors(ctx context.Context, _ *operatorv1.GetActorsRequest) (*operatorv1.GetActorsResponse, error) {
	return s.cfg.Actors(ctx)
}

// ProfileProcess profiles the server that req names.
func (s *Service) ProfileProcess(
	ctx context.Context, req *operatorv1.ProfileProcessRequest,
) (*operatorv1.ProfileProcessResponse, error) {
	if err := selfprofile.Validate(req); err != nil {
		return nil, err
	}
	name := req.GetProcess()
	s.cfg.Audit.Write(audit.Event{Identity: roles.Caller(ctx).String(), Action: "server.pprof", Subject: name, Detail: req.GetType()})
	if name == s.cfg.Name || name == s.cfg.Raft.ID() {
		return selfprofile.Take(ctx, req)
	}
	peer, err := s.cfg.Members.Dial(name)
	if err != nil {
		return nil, err
	}
	resp, err := peer.ProfileProcess(ctx, req)
	if errs.Code(err) == codes.Unavailable {
		// Not Unavailable, which the client would retry until its timeout.
		return nil, errs.Errorf(codes.FailedPrecondition, "server %s cannot reach %s: %s", s.cfg.Name, name, errs.From(err)).
			WithHint("if it is running, give its address with --server")
	}
	return resp, err
}
