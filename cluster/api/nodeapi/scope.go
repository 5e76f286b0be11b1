//go:build linux

package nodeapi

import (
	"context"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/auth/grants"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	nodev1 "trivet/proto/trivet/node/v1"
)

// restartOnChange ends a node's stream when its scope changes or the servers' upgrade ends, so that it
// reports again what was ignored before.
func (s *Service) restartOnChange(ctx context.Context, identity string) {
	before, _ := s.cfg.Core.Root().Identity(identity)
	limit := s.cfg.Core.Root().WorkloadLimit()
	s.cfg.Access.Hold(ctx, func(context.Context) error {
		if now, _ := s.cfg.Core.Root().Identity(identity); !proto.Equal(now.GetScope(), before.GetScope()) {
			return errs.New(codes.Aborted, grants.ReasonChanged, "the restrictions of %s changed", identity).WithHint("reconnect")
		}
		if _, isCut := s.cutOff.Load(identity); isCut && s.cfg.Core.Root().WorkloadLimit() != limit {
			return errs.New(codes.Aborted, grants.ReasonChanged, "the limit on workloads changed").WithHint("reconnect")
		}
		if _, waits := s.heldBack.Load(identity); waits && s.cfg.IsUpgraded() {
			s.heldBack.Delete(identity)
			return errs.New(codes.Aborted, grants.ReasonChanged, "the servers have been upgraded").WithHint("reconnect")
		}
		return nil
	})
}

// logOutOfScope reports the pods that the state machine will ignore.
func (s *Service) logOutOfScope(identity string, workloads []*nodev1.Workload) {
	root, count, example := s.cfg.Core.Root(), 0, ""
	for _, w := range workloads {
		for _, pod := range w.GetPods() {
			if !root.MayHost(identity, w.GetNamespace(), pod.GetIp()) {
				count++
				example = fmt.Sprintf("%.63s/%.253s at %.45s", w.GetNamespace(), pod.GetName(), pod.GetIp())
			}
		}
	}
	if count > 0 {
		s.cfg.Logger.Warn("ignoring pods outside the node's restrictions", "identity", identity, "pods", count, "example", example)
	}
}

// applyLimit leaves out the workloads beyond limits/workloadsPerNode, because the state machine would
// refuse the whole report. Those that the node already has come first, so that they keep working.
func (s *Service) applyLimit(node pki.ID, workloads []*nodev1.Workload) []*nodev1.Workload {
	root := s.cfg.Core.Root()
	limit := root.WorkloadLimit()
	if len(workloads) <= limit {
		s.cutOff.Delete(node.String())
		return workloads
	}
	isStored := map[[2]string]bool{}
	for row := range root.WorkloadsOn(node.Name) {
		isStored[[2]string{row.GetNamespace(), row.GetName()}] = true
	}
	var kept, added []*nodev1.Workload
	for _, w := range workloads {
		if isStored[[2]string{w.GetNamespace(), w.GetName()}] {
			kept = append(kept, w)
		} else if root.MayHost(node.String(), w.GetNamespace(), "") {
			added = append(added, w)
		}
	}
	kept = append(kept, added...)
	if len(kept) <= limit {
		return kept
	}
	s.cutOff.Store(node.String(), true)
	s.cfg.Logger.Warn("ignoring workloads beyond limits/workloadsPerNode", "node", node.Name, "workloads", len(kept)-limit,
		"example", fmt.Sprintf("%.63s/%.253s", kept[limit].GetNamespace(), kept[limit].GetName()))
	return kept[:limit]
}
