package roles

import (
	"slices"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// serviceRoles lists the roles that may get relay tickets for each node service.
// Nodes need tickets to offer their own services.
var serviceRoles = map[carrierv1.Service][]pki.Role{
	carrierv1.Service_SERVICE_TUNNEL: {pki.RoleClient, pki.RoleOperator, pki.RoleNode},
	carrierv1.Service_SERVICE_DEBUG:  {pki.RoleDebug, pki.RoleOperator, pki.RoleNode},
	// Viewers are excluded because rows can contain secrets such as command lines. The
	// nodes limit clients to what they may observe.
	carrierv1.Service_SERVICE_ROWS:    {pki.RoleClient, pki.RoleDebug, pki.RoleOperator, pki.RoleNode},
	carrierv1.Service_SERVICE_INSPECT: {pki.RoleDebug, pki.RoleOperator, pki.RoleNode},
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
	if !slices.Contains(allowed, id.Role) {
		return roleError(id, "GetRelayTickets for "+service.String(), allowed)
	}
	return nil
}
