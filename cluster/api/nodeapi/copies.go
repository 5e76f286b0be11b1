//go:build linux

package nodeapi

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"trivet/cluster/auth/roles"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/rpc/serverpool"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	"trivet/proto/trivet/node/v1/nodesvc"
)

// exclusive holds the calls with which a daemon would take work from another one of the same name.
var exclusive = map[string]bool{
	nodesvc.NodeControl_Sync_FullMethodName:            true,
	nodesvc.NodeControl_SyncModules_FullMethodName:     true,
	nodesvc.NodeControl_ServeAgent_FullMethodName:      true,
	nodesvc.NodeControl_ReportHealth_FullMethodName:    true,
	carriersvc.Carriers_GetRelayTickets_FullMethodName: true,
	carriersvc.Carriers_OfferService_FullMethodName:    true,
}

// RefuseCopy returns an error if a call comes from a second daemon with a node's credentials, as on a
// cloned machine. The daemon that has registered keeps the node for as long as it has a control stream.
// The other one keeps trying, so whichever is left serves the node.
func (s *Service) RefuseCopy(ctx context.Context, method string) error {
	if !exclusive[method] {
		return nil
	}
	caller, boot := roles.Caller(ctx), metadata.ValueFromIncomingContext(ctx, serverpool.MetaNodeBoot)
	if caller.Role != pki.RoleNode || len(boot) == 0 {
		return nil // not one of trivet's daemons
	}
	row, registered := s.cfg.Core.Root().Node(caller.Name)
	if !registered || row.GetBootId() == boot[0] || !s.cfg.NodeConnected(caller.Name) {
		return nil
	}
	// The other calls may come from a predecessor that is only draining its connections.
	if method == nodesvc.NodeControl_Sync_FullMethodName {
		s.cfg.RecordCopy(caller.Name, boot[0], remoteAddress(ctx))
	}
	return newNameTakenError(caller.Name)
}

func newNameTakenError(node string) error {
	return errs.Errorf(codes.FailedPrecondition, "another daemon is connected as node %q", node).
		WithHint("give each machine its own name and credentials; `trivet doctor` shows both addresses")
}

func remoteAddress(ctx context.Context) string {
	if p, ok := peer.FromContext(ctx); ok {
		return p.Addr.String()
	}
	return ""
}
