//go:build linux

package rowapi

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/view"
	"trivet/internal/errs"
	"trivet/internal/rows/stackprof"
	profilev1 "trivet/proto/trivet/profile/v1"
	"trivet/proto/trivet/profile/v1/profilesvc"
	"trivet/tunnel/streamrpc"
)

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
	user := streamrpc.Caller(ctx).ID
	ctx, c, err := s.beginCall(ctx, s.cfg.RecordRefusal)
	if err != nil {
		return nil, err
	}
	defer c.release()
	if err := c.checkProfile(req); err != nil {
		return nil, err
	}
	releaseSlot, err := takeSlot(s.profiles, "profiles")
	if err != nil {
		return nil, err
	}
	defer releaseSlot()
	s.cfg.Logger.Info("recording profile", "user", user.String(), "namespace", req.GetNamespace(), "workload", req.GetWorkload())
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
			WithHint("name a workload, as in: trivet profile WORKLOAD")
	case !view.Shows(c.observer.current(), req.GetNamespace(), req.GetWorkload()):
		return errs.Errorf(codes.PermissionDenied, "profiling %s/%s requires the permission observe", req.GetNamespace(), req.GetWorkload())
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
