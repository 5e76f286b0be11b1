package debug

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/node/debug/kubeconfig"
	"trivet/proto/metropolis/debugapi"
)

// GetDebugKubeconfig issues short-lived Kubernetes credentials for the requested
// user and groups.
func (s *Service) GetDebugKubeconfig(ctx context.Context, req *debugapi.GetDebugKubeconfigRequest) (*debugapi.GetDebugKubeconfigResponse, error) {
	out := &debugapi.GetDebugKubeconfigResponse{}
	details := map[string]any{"id": req.GetId(), "groups": req.GetGroups()}
	err := s.serveCall(ctx, call{
		method: "GetDebugKubeconfig", roles: serviceRoles, details: details, requireAudit: true,
		handle: func(context.Context, string) error {
			if s.cfg.Kubeconfig == nil {
				return errs.New(codes.Unavailable, kubeconfig.ReasonUnavailable, "no Kubernetes client CA is configured on this node").
					WithHint("set debug.kubeconfig in the node's configuration")
			}
			issued, err := s.cfg.Kubeconfig.Issue(req.GetId(), req.GetGroups())
			if err != nil {
				return err
			}
			details["serial"], details["notAfter"] = issued.Serial, issued.NotAfter.UTC().Format(time.RFC3339)
			out.DebugKubeconfig = issued.YAML
			return nil
		},
	})
	if err != nil {
		return nil, err
	}
	return out, nil
}
