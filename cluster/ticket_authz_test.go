//go:build e2e

package cluster_test

import (
	"bytes"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	"trivet/test/kit/clustertest"
)

// TestRelayTicketAuthorization complements the RPC matrix, which cannot tell the
// services of GetRelayTickets apart.
func TestRelayTicketAuthorization(t *testing.T) {
	allowed := map[carrierv1.Service][]pki.Role{
		carrierv1.Service_SERVICE_TUNNEL:  {pki.RoleNode, pki.RoleOperator, pki.RoleClient},
		carrierv1.Service_SERVICE_DEBUG:   {pki.RoleNode, pki.RoleOperator, pki.RoleDebug},
		carrierv1.Service_SERVICE_ROWS:    {pki.RoleNode, pki.RoleOperator, pki.RoleDebug, pki.RoleClient},
		carrierv1.Service_SERVICE_INSPECT: {pki.RoleNode, pki.RoleOperator, pki.RoleDebug},
	}
	c := clustertest.Start(t, 1, nil)
	for _, role := range pki.Roles() {
		name := "caller"
		if role == pki.RoleAgent {
			name = "default/Deployment/caller/uid"
		}
		api := carriersvc.NewCarriersClient(c.Conn(c.Servers[0], role, name))
		// Includes SERVICE_UNSPECIFIED and one value past the last service.
		for service := range carrierv1.Service(len(carrierv1.Service_name) + 1) {
			resp, err := api.GetRelayTickets(t.Context(), &carrierv1.GetRelayTicketsRequest{
				Service: service, Workload: &carrierv1.Workload{Namespace: "default", Name: "unknown"}, Nodes: []string{"unknown"},
			})
			var want []codes.Code
			switch roles, known := allowed[service]; {
			case !known:
				want = []codes.Code{codes.InvalidArgument, codes.PermissionDenied}
			case !slices.Contains(roles, role):
				want = []codes.Code{codes.PermissionDenied}
			case role == pki.RoleNode:
				want = []codes.Code{codes.OK}
			default:
				want = []codes.Code{codes.NotFound} // authorized, then looked up
			}
			if !slices.Contains(want, errs.Code(err)) {
				t.Errorf("GetRelayTickets(%s) as %s = %v (%s), want %v", service, role, err, errs.Code(err), want)
			}
			if service != carrierv1.Service_SERVICE_TUNNEL && len(resp.GetGrantKeys()) > 0 {
				t.Errorf("GetRelayTickets(%s) as %s returned grant keys", service, role)
			}
			if err == nil && bytes.Count(resp.GetTicket(), []byte(name)) < 2 { // as subject and as node
				t.Errorf("GetRelayTickets(%s) returned ticket %q, want one for the caller", service, resp.GetTicket())
			}
		}
	}
}
