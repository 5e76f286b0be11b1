//go:build linux

package sessionapi

import (
	"cmp"

	"trivet/fsm"
	"trivet/internal/http/httpfilter"
	commandv1 "trivet/proto/trivet/command/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
)

// listPreceding returns the ports of the intercepts that pods prefer to row when a message
// matches both. The order is that of requests, but spans all ports.
func (s *Service) listPreceding(root *fsm.Root, row *commandv1.InterceptRow) (preceding []*sessionv1.PortFilter) {
	spec := row.GetSpec()
	if spec.GetWiretap() {
		return nil // it gets copies of everybody's messages
	}
	own := httpfilter.ShapeOf(spec.GetHeaderFilters(), spec.GetPathFilters())
	for other := range root.InterceptsFor(spec.GetNamespace(), spec.GetWorkload()) {
		state, _ := fsm.AgentView(other)
		parent, _ := root.Intercept(other.GetParent())
		extraPort := parent.GetSpec().GetWorkload() == spec.GetWorkload()
		otherPod := spec.GetPodName() != "" && !fsm.Selects(other.GetSpec(), spec.GetPodName())
		if extraPort || otherPod || other.GetSpec().GetWiretap() || state != commandv1.Disposition_DISPOSITION_ACTIVE {
			continue
		}
		headers, paths := httpfilter.HideLiterals(other.GetSpec().GetHeaderFilters()), other.GetSpec().GetPathFilters()
		precedes := cmp.Or(httpfilter.ShapeOf(headers, paths).Compare(own), cmp.Compare(other.GetId(), row.GetId())) < 0
		if !precedes || s.cfg.Sessions.APIPortOf(other) == 0 {
			continue
		}
		for _, port := range root.Family(other) {
			if port.GetSpec().GetWorkload() != spec.GetWorkload() {
				continue
			}
			preceding = append(preceding, &sessionv1.PortFilter{
				Port:          uint32(port.GetSpec().GetContainerPort()),
				HeaderFilters: headers,
				PathFilters:   paths,
			})
		}
	}
	return preceding
}
