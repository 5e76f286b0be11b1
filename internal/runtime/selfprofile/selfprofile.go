// Package selfprofile takes Go profiles of the calling process, for operators who examine trivet itself.
package selfprofile

import (
	"bytes"
	"context"
	"runtime"
	"runtime/pprof"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// The types of profile.
const (
	Goroutine = "goroutine"
	Heap      = "heap"
	CPU       = "cpu"
)

// MaxDuration bounds a CPU profile, which keeps others from taking one.
const MaxDuration = 2 * time.Minute

// Validate returns an InvalidArgument error if the type or the duration of req is invalid.
func Validate(req *operatorv1.ProfileProcessRequest) error {
	switch req.GetType() {
	case Goroutine, Heap:
		return nil
	case CPU:
		if d := time.Duration(req.GetDuration()); d <= 0 || d > MaxDuration {
			return errs.Errorf(codes.InvalidArgument, "the duration is %s; it must be positive and at most %s", d, MaxDuration)
		}
		return nil
	}
	return errs.Errorf(codes.InvalidArgument, "unknown profile type %.40q", req.GetType()).WithHint("use goroutine, heap or cpu")
}

// Take profiles this process, whichever one req names. A CPU profile fails if another one is
// running, or if ctx is done before its end.
func Take(ctx context.Context, req *operatorv1.ProfileProcessRequest) (*operatorv1.ProfileProcessResponse, error) {
	err := Validate(req)
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	switch req.GetType() {
	case CPU:
		err = sampleCPU(ctx, &out, time.Duration(req.GetDuration()))
	case Heap:
		runtime.GC() // the profile is as old as the last collection
		err = pprof.WriteHeapProfile(&out)
	case Goroutine:
		err = pprof.Lookup(Goroutine).WriteTo(&out, 0)
	}
	if err != nil {
		return nil, err
	}
	return &operatorv1.ProfileProcessResponse{Profile: out.Bytes()}, nil
}

func sampleCPU(ctx context.Context, out *bytes.Buffer, d time.Duration) error {
	if pprof.StartCPUProfile(out) != nil {
		return errs.Errorf(codes.FailedPrecondition, "another CPU profile of this process is running").
			WithHint("try again when it has ended")
	}
	defer pprof.StopCPUProfile()
	return retry.Sleep(ctx, d)
}
