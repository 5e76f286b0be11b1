//go:build linux

package identity

import (
	"context"

	"google.golang.org/grpc/codes"

	"trivet/cluster/audit"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// enrollNode exchanges a Kubernetes ServiceAccount token for a certificate. The token
// alone determines the identity.
func (a *Authority) enrollNode(ctx context.Context, req *operatorv1.EnrollRequest) (*operatorv1.EnrollResponse, error) {
	name, err := a.cfg.AuthenticateNode(ctx, req.GetToken())
	if err != nil {
		return nil, err
	}
	if req.GetName() != name {
		return nil, errs.New(codes.PermissionDenied, ReasonTokenInvalid,
			"the ServiceAccount token is for node %q, not %q", name, req.GetName()).
			WithHint("name the node like its Kubernetes node")
	}
	id := pki.ID{Cluster: a.cfg.Source.Credentials().ID.Cluster, Role: pki.RoleNode, Name: name}
	resp, err := a.Renew(ctx, id, nil, req.GetCsr())
	if err != nil {
		return nil, err
	}
	a.cfg.Audit.Write(audit.Event{
		Identity: id.String(), Action: "identity.enroll", Subject: id.String(), Detail: "ServiceAccount token",
	})
	a.cfg.Logger.Info("enrolled identity", "identity", id.String())
	return resp, nil
}
