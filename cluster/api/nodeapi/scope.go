//go:build linux

package nodeapi

import (
	"context"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/auth/grants"
	"trivet/internal/errs"
	nodev1 "trivet/proto/trivet/node/v1"
)

// restartOnChange ends a node's stream when its scope changes or the servers' upgrade ends, so that it
// reports again what was ignored before.
func (s *Service) restartOnChange(ctx context.Context, identity string) {
	before, _ := s.cfg.Core.Root().Identity(identity)
	s.cfg.Access.Hold(ctx, func(context.Context) error {
		if now, _ := s.cfg.Core.Root().Identity(identity); !proto.Equal(now.GetScope(), before.GetScope()) {
			return errs.New(codes.Aborted, grants.ReasonChanged, "the restrictions of %s changed", identity).WithHint("reconnect")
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
