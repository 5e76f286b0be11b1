//go:build linux

package debug

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/proto/metropolis/debugapi"
)

// GetDebugKubeconfig issues short-lived Kubernetes credentials for the requested
// user and groups.
func (s *Service) GetDebugKubeconfig(
	ctx context.Context, req *debugapi.GetDebugKubeconfigRequest,
) (*debugapi.GetDebugKubeconfigResponse, error) {
	out := &debugapi.GetDebugKubeconfigResponse{}
	details := map[string]any{"id": req.GetId(), "groups": req.GetGroups()}
	err := s.serveCall(ctx, call{
		method: "GetDebugKubeconfig", details: details,
		handle: func(context.Context, string) error {
			if s.cfg.Kubeconfig == nil {
				return errs.Errorf(codes.Unavailable,
					"cannot sign a kubeconfig: this node does not have the key of the Kubernetes client CA").
					WithHint("managed clusters do not release that key; use `kubectl create token` there. If you have the key, " +
						"set the chart value debug.kubeconfig.caSecret, or debug.kubeconfig in the node's configuration. " +
						"A group such as system:masters must also be in debug.kubeconfig.allow")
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
