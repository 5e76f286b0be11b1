package roles

import (
	"slices"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// serviceRoles lists the roles of the users who may get relay tickets for each node service.
var serviceRoles = map[carrierv1.Service][]pki.Role{
	carrierv1.Service_SERVICE_TUNNEL:  {pki.RoleClient, pki.RoleOperator},
	carrierv1.Service_SERVICE_DEBUG:   rpcroles.Debuggers,
	carrierv1.Service_SERVICE_ROWS:    rpcroles.Observers,
	carrierv1.Service_SERVICE_INSPECT: rpcroles.Debuggers,
}

// checkService applies serviceRoles if req is a request for relay tickets. A
// service without an entry is denied to every role.
func checkService(id pki.ID, req any) error {
	tickets, ok := req.(*carrierv1.GetRelayTicketsRequest)
	if !ok {
		return nil
	}
	service := tickets.GetService()
	allowed, ok := serviceRoles[service]
	if !ok {
		return errs.Errorf(codes.InvalidArgument, "unknown node service %s", service)
	}
	// Nodes need tickets to offer their own services.
	if id.Role != pki.RoleNode && !slices.Contains(allowed, id.Role) {
		return rpcroles.Denial(id, "GetRelayTickets for "+service.String(), allowed)
	}
	return nil
}
