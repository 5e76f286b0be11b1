//go:build linux

package rowapi

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/view"
	"trivet/internal/errs"
	"trivet/internal/rows/stackprof"
	profilev1 "trivet/proto/trivet/profile/v1"
	"trivet/proto/trivet/profile/v1/profilesvc"
)

// Observers may record maxProfiles at a time, and so may the other roles.
const maxTenantProfiles, maxProfiles = 4, 12

// maxNamespaceProfiles limits the profiles that all observers together record of one namespace.
const maxNamespaceProfiles = 5

// A RecordFunc records a profile. Its errors with the code Unavailable may tell of any process.
type RecordFunc func(context.Context, *profilev1.RecordRequest) (*profilev1.RecordResponse, error)

// A profileService implements the Profiler service.
type profileService struct {
	profilesvc.UnimplementedProfilerServer
	*Service
}

// Record checks the caller's access and records a profile.
func (s profileService) Record(ctx context.Context, req *profilev1.RecordRequest) (*profilev1.RecordResponse, error) {
	resp, err := s.record(ctx, req)
	return resp, errs.Status(err)
}

func (s profileService) record(ctx context.Context, req *profilev1.RecordRequest) (*profilev1.RecordResponse, error) {
	user := findPeer(ctx).ID
	release, err := findConn(ctx).charge(profileBytes)
	if err != nil {
		return nil, err
	}
	defer release()
	ctx, c, err := s.beginCall(ctx)
	if err != nil {
		return nil, err
	}
	defer c.release()
	c.meter.stop() // the call mostly waits
	if err := c.checkProfile(req); err != nil {
		return nil, err
	}
	if c.observer != nil {
		if !s.profiled.TryAcquire(req.GetNamespace()) {
			return nil, errs.Errorf(codes.ResourceExhausted, "%d profiles of namespace %s are being recorded on this node", maxNamespaceProfiles, req.GetNamespace()).
				WithHint("try again when one has ended")
		}
		defer s.profiled.Release(req.GetNamespace())
		c.meter.charge(profileCost)
	}
	// This comes last, so that a call that waits for its tenant's turn holds no slot.
	quota := s.profiles.others
	if user.Role == pki.RoleClient {
		quota = s.profiles.observers
	}
	if !quota.TryAcquire(user.Tenant()) {
		return nil, errs.Errorf(codes.ResourceExhausted, "too many profiles are being recorded on this node (%d for each user, %d in all)",
			maxTenantProfiles, maxProfiles).WithHint("try again when one has ended")
	}
	defer quota.Release(user.Tenant())
	s.cfg.Logger.Info("recording profile", "user", user.String(), "request", fmt.Sprintf("%.*s", maxLogged, req))
	resp, err := s.cfg.Record(ctx, req)
	switch {
	case c.observer == nil:
		return resp, err
	case errs.Code(err) == codes.Unavailable:
		s.cfg.Logger.Warn("failed to record profile", "user", user.String(), "err", err)
		return nil, errs.Errorf(codes.Unavailable, "the profiler failed; an operator can see the cause in the node's log")
	case err != nil:
		return nil, err
	}
	// The view may have shrunk meanwhile.
	if err := c.checkProfile(req); err != nil {
		return nil, err
	}
	return hideKernel(resp), nil
}

func (c *call) checkProfile(req *profilev1.RecordRequest) error {
	switch {
	case c.observer == nil:
		return nil
	case req.GetWorkload() == "" || req.GetPid() != 0:
		return errs.New(codes.PermissionDenied, "ROLE_NOT_ALLOWED", "profiling a node or a process requires the operator or debug role").
			WithHint("select a workload with -w")
	case !view.Shows(c.observer.current(), req.GetNamespace(), req.GetWorkload()):
		return errs.Errorf(codes.PermissionDenied, "profiling %s/%s requires the verb observe", req.GetNamespace(), req.GetWorkload())
	}
	return nil
}

// hideKernel replaces the kernel stacks. They name the host's drivers and eBPF programs, and
// show the interrupts that serve other pods.
func hideKernel(resp *profilev1.RecordResponse) *profilev1.RecordResponse {
	frames, renumbered := []string{stackprof.FrameKernel}, make(map[uint32]uint32)
	merged := make(map[string]*profilev1.Sample)
	resp.Samples = slices.DeleteFunc(resp.Samples, func(s *profilev1.Sample) bool {
		for i, id := range s.UserStack {
			if renumbered[id] == 0 {
				renumbered[id], frames = uint32(len(frames)), append(frames, resp.Frames[id])
			}
			s.UserStack[i] = renumbered[id]
		}
		if len(s.KernelStack) == 0 {
			return false
		}
		s.KernelStack = []uint32{0}
		key := fmt.Sprintf("%q %q %q %d", s.Pod, s.Container, s.Command, s.UserStack)
		if first := merged[key]; first != nil {
			first.Count += s.Count
			return true
		}
		merged[key] = s
		return false
	})
	resp.Frames = frames
	return resp
}
