//go:build linux

package operatorapi

import (
	"bytes"
	"context"
	"runtime/pprof"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"

	"trivet/cluster/auth/roles"
	"trivet/cluster/doctor"
	"trivet/internal/errs"
	"trivet/internal/retry"
	"trivet/internal/rpc/chunks"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// maxProfile is the longest CPU profile.
const maxProfile = 5 * time.Minute

// Diagnose checks the parts of the cluster that the caller may see.
func (s *Service) Diagnose(ctx context.Context, _ *operatorv1.DiagnoseRequest) (*operatorv1.DiagnoseResponse, error) {
	var client *doctor.Client
	if caller := roles.Caller(ctx); !canSeeAll(caller) {
		visible, err := s.listScope(ctx, "")
		if err != nil {
			return nil, err
		}
		client = &doctor.Client{Identity: caller.String(), SeesNode: func(node string) bool {
			for _, p := range s.cfg.Catalog.PodsOn(node) {
				if visible(p.Namespace) {
					return true
				}
			}
			return visible("")
		}}
	}
	findings, err := s.cfg.Diagnosis.Diagnose(ctx, client)
	return &operatorv1.DiagnoseResponse{Findings: findings, Time: time.Now().UnixNano()}, err
}

// Collect sends this server's part of a support bundle.
func (s *Service) Collect(req *operatorv1.CollectRequest, stream grpc.ServerStreamingServer[operatorv1.CollectResponse]) error {
	emit := func(name string, data []byte) error {
		// An empty file still takes one message.
		for first := true; first || len(data) > 0; first = false {
			n := min(len(data), chunks.Size)
			if err := stream.Send(&operatorv1.CollectResponse{Name: name, Data: data[:n]}); err != nil {
				return err
			}
			data = data[n:]
		}
		return nil
	}
	servers := doctor.BundleFile{Name: "servers.json", Generate: func() ([]byte, error) {
		status, err := s.Status(stream.Context(), nil)
		if err != nil {
			return nil, err
		}
		return protojson.MarshalOptions{Multiline: true}.Marshal(status)
	}}
	for _, f := range append([]doctor.BundleFile{servers}, s.cfg.SupportFiles...) {
		if err := emit(f.Name, f.Contents()); err != nil {
			return err
		}
	}
	for _, kind := range []string{"heap", "goroutine", "mutex", "block"} {
		var buf bytes.Buffer
		if err := pprof.Lookup(kind).WriteTo(&buf, 0); err != nil {
			return errs.Errorf(codes.Internal, "write profile %s: %w", kind, err)
		}
		if err := emit(kind+".pprof", buf.Bytes()); err != nil {
			return err
		}
	}
	if req.GetCpuProfile() <= 0 {
		return nil
	}
	data, err := profileCPU(stream.Context(), time.Duration(req.GetCpuProfile()))
	if err != nil {
		return err
	}
	return emit("cpu.pprof", data)
}

// profileCPU returns a CPU profile of this process.
func profileCPU(ctx context.Context, d time.Duration) ([]byte, error) {
	if d > maxProfile {
		return nil, errs.Errorf(codes.InvalidArgument, "invalid profile duration %s", d).WithHint("the maximum is %s", maxProfile)
	}
	var buf bytes.Buffer
	if err := pprof.StartCPUProfile(&buf); err != nil {
		return nil, errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint("try again when the other profile is done")
	}
	err := retry.Sleep(ctx, d)
	pprof.StopCPUProfile()
	return buf.Bytes(), err
}

// GetActors returns the leader's supervision tree.
func (s *Service) GetActors(ctx context.Context, _ *operatorv1.GetActorsRequest) (*operatorv1.GetActorsResponse, error) {
	return s.cfg.Actors(ctx)
}
