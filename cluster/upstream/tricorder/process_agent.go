//go:build linux

package tricorder

import (
	"context"
	"net"
	"net/netip"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"

	"trivet/cluster/catalog"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
)

// A new agent's pod has appearTimeout to show its address. The address is checked at intervals
// of agentPoll, during that time and afterwards.
const appearTimeout, agentPoll = 5 * time.Second, time.Second

// AdmitUpstreamAgent checks that the caller of an RPC can be a node's upstream agent, which
// has no credentials. On Kubernetes it must have the address of a pod that controls that node
// anyway. The returned context ends when the address no longer qualifies, or with ctx.
func AdmitUpstreamAgent(ctx context.Context, c catalog.Catalog, node string) (context.Context, error) {
	authority, onKubernetes := c.(catalog.Authority)
	if !onKubernetes {
		return ctx, nil
	}
	var from netip.Addr
	if p, ok := peer.FromContext(ctx); ok {
		tcp, _ := p.Addr.(*net.TCPAddr) // nil yields the zero address
		from = tcp.AddrPort().Addr().Unmap()
	}
	refusal := errs.Errorf(codes.PermissionDenied, "%s is not the address of a privileged pod on node %q", from, node).
		WithHint("run the agent with hostPID or as a privileged container, and set NODE_NAME to its node")
	appearing, cancel := context.WithTimeout(ctx, appearTimeout)
	defer cancel()
	for !authority.IsPrivileged(node, from) {
		if retry.Sleep(appearing, agentPoll) != nil {
			return nil, refusal
		}
	}
	admitted, end := context.WithCancelCause(ctx)
	go func() {
		defer panics.Recover(end)
		for retry.Sleep(admitted, agentPoll) == nil {
			// The address may turn out to belong to a pod that had just started.
			if !authority.IsPrivileged(node, from) {
				end(refusal)
			}
		}
	}()
	return admitted, nil
}
