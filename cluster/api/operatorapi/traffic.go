//go:build linux

package operatorapi

import (
	"context"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/http/httpcatch"
	"trivet/internal/http/httpfilter"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// An interceptConverter returns the public form of an intercept.
type interceptConverter func(*commandv1.InterceptRow) *operatorv1.Intercept

// hideFromStranger removes from i what a caller of a role must not see who does not own it. The values
// that it selects by may be credentials.
func hideFromStranger(role pki.Role, i *operatorv1.Intercept) {
	if role == pki.RoleOperator {
		i.HeaderFilters = httpfilter.HideKey(i.GetHeaderFilters())
		return
	}
	i.HeaderFilters, i.Catch = httpfilter.HideValues(i.GetHeaderFilters()), httpcatch.HideText(i.GetCatch())
}

// newInterceptConverter returns a converter that adds the traffic rates if req asks for them.
func (s *Service) newInterceptConverter(
	ctx context.Context, root *fsm.Root, req *operatorv1.ListInterceptsRequest,
) (interceptConverter, error) {
	caller := grants.Caller(ctx).Identity
	convert := func(row *commandv1.InterceptRow) *operatorv1.Intercept {
		i := s.describeIntercept(root, row)
		if row.GetIdentity() != caller {
			hideFromStranger(roles.Caller(ctx).Role, i)
		} else if !row.GetRevoked() {
			i.IngressUrl = catalog.FindIngressURL(root.WorkloadOf(row.GetSpec()), row.GetSpec())
		}
		return i
	}
	if !req.GetTraffic() {
		return convert, nil
	}
	traffic, err := s.cfg.Diagnosis.ReadTraffic(ctx)
	// Only the nodes that run a workload can affect its rates.
	nodes := make(map[catalog.Key][]string)
	return func(row *commandv1.InterceptRow) *operatorv1.Intercept {
		i, ids := convert(row), []string{row.GetId()}
		if req.GetWorkload() == "" { // additional ports are not listed separately
			for port := range root.InterceptsOf(row.GetSessionId()) {
				if port.GetParent() == row.GetId() {
					ids = append(ids, port.GetId())
				}
			}
		}
		key := catalog.Key{Namespace: i.GetNamespace(), Name: i.GetWorkload()}
		if _, known := nodes[key]; !known {
			nodes[key] = listInterceptNodes(root, row)
		}
		i.Traffic = traffic.Sum(nodes[key], ids)
		return i
	}, err
}
