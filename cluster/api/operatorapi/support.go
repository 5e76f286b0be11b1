//go:build linux

package operatorapi

import (
	"bytes"
	"context"
	"runtime/pprof"
	"runtime/trace"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"

	"trivet/cluster/auth/roles"
	"trivet/cluster/doctor"
	"trivet/internal/errs"
	"trivet/internal/rpc/chunks"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

const (
	// Durations of CPU profiles and execution traces.
	defaultProfile = 10 * time.Second
	maxProfile     = 5 * time.Minute
)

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
		data, err := captureProfile(stream.Context(), kind, 0)
		if err != nil {
			return err
		}
		if err := emit(kind+".pprof", data); err != nil {
			return err
		}
	}
	if req.GetCpuProfile() <= 0 {
		return nil
	}
	data, err := captureProfile(stream.Context(), "cpu", time.Duration(req.GetCpuProfile()))
	if err != nil {
		return err
	}
	return emit("cpu.pprof", data)
}

// Profile sends a profile of this server's process.
func (s *Service) Profile(req *operatorv1.ProfileRequest, stream grpc.ServerStreamingServer[operatorv1.ProfileChunk]) error {
	data, err := captureProfile(stream.Context(), req.GetKind(), time.Duration(req.GetDuration()))
	if err != nil {
		return err
	}
	return chunks.Copy(func(p []byte) error { return stream.Send(&operatorv1.ProfileChunk{Data: p}) }, bytes.NewReader(data))
}

// profileMu is held during a CPU profile or trace, which are process-wide.
var profileMu sync.Mutex

func captureProfile(ctx context.Context, kind string, d time.Duration) ([]byte, error) {
	switch kind {
	case "cpu", "trace":
		return timedProfile(ctx, kind, d)
	case "heap", "goroutine", "mutex", "block", "allocs":
		var buf bytes.Buffer
		if err := pprof.Lookup(kind).WriteTo(&buf, 0); err != nil {
			return nil, errs.Errorf(codes.Internal, "write profile %s: %w", kind, err)
		}
		return buf.Bytes(), nil
	}
	return nil, errs.Errorf(codes.InvalidArgument, "unknown profile %q", kind).
		WithHint("valid profiles are cpu, heap, goroutine, mutex, block, allocs and trace")
}

func timedProfile(ctx context.Context, kind string, d time.Duration) ([]byte, error) {
	if d == 0 {
		d = defaultProfile
	}
	if d < 0 || d > maxProfile {
		return nil, errs.Errorf(codes.InvalidArgument, "invalid profile duration %s", d).WithHint("the maximum is %s", maxProfile)
	}
	if !profileMu.TryLock() {
		// The Go runtime runs only one CPU profile and one trace at a time.
		return nil, errs.Errorf(codes.FailedPrecondition, "another profile is in progress").WithHint("try again when it is done")
	}
	defer profileMu.Unlock()
	var buf bytes.Buffer
	start, stop := pprof.StartCPUProfile, pprof.StopCPUProfile
	if kind == "trace" {
		start, stop = trace.Start, trace.Stop
	}
	if err := start(&buf); err != nil {
		return nil, errs.Errorf(codes.FailedPrecondition, "start profile %s: %w", kind, err)
	}
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
	stop()
	return buf.Bytes(), ctx.Err()
}

// GetActors returns the leader's supervision tree.
func (s *Service) GetActors(ctx context.Context, _ *operatorv1.GetActorsRequest) (*operatorv1.GetActorsResponse, error) {
	return s.cfg.Actors(ctx)
}
