//go:build linux

package supervisor

import (
	"context"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/runtime/selfprofile"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// ownProcess is the name by which operators select the supervisor itself.
const ownProcess = "supervisor"

// ProfileProcess profiles the supervisor, or the active child that req names.
func (c *child) ProfileProcess(
	ctx context.Context, req *operatorv1.ProfileProcessRequest,
) (*operatorv1.ProfileProcessResponse, error) {
	name, names := req.GetProcess(), []string{ownProcess}
	if name == ownProcess {
		return selfprofile.Take(ctx, req)
	}
	for _, sl := range c.slot.sup.slots() {
		names = append(names, sl.spec.Name)
		if sl.spec.Name != name {
			continue
		}
		target := sl.activeChild()
		if target == nil {
			return nil, errs.Errorf(codes.FailedPrecondition, "the %s process is restarting", name).WithHint("try again shortly")
		}
		// A child that hangs is killed, which ends the request.
		return target.server.ProfileProcess(ctx, req)
	}
	return nil, errs.Errorf(codes.NotFound, "the node has no process %.40q", name).WithHint("it runs: %s", strings.Join(names, ", "))
}
