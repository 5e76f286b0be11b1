//go:build linux

package rowapi_test

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/node/observe/rowapi"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	profilev1 "trivet/proto/trivet/profile/v1"
	"trivet/proto/trivet/profile/v1/profilesvc"
)

func TestObserverProfilesOnlyItsView(t *testing.T) {
	f, _ := newObserved(t)
	api := profilesvc.NewProfilerClient(f.connect(t, pki.RoleClient, "user"))
	f.Record = func(_ context.Context, req *profilev1.RecordRequest) (*profilev1.RecordResponse, error) {
		switch req.GetPod() {
		case "failing":
			return nil, errs.Errorf(codes.Unavailable, "secret process")
		case "revoked":
			f.View.Store(new(carrierv1.View))
		}
		return &profilev1.RecordResponse{Frames: []string{"secret_driver", "main", "secret_program"}, Samples: []*profilev1.Sample{
			{UserStack: []uint32{1}, KernelStack: []uint32{0}, Count: 1}, {UserStack: []uint32{1}, KernelStack: []uint32{0, 2}, Count: 2},
		}}, nil
	}
	resp, err := api.Record(t.Context(), &profilev1.RecordRequest{Namespace: "data", Workload: "cache"})
	if err != nil || strings.Join(resp.GetFrames(), " ") != "[kernel] main" || len(resp.GetSamples()) != 1 || resp.GetSamples()[0].GetCount() != 3 {
		t.Errorf("Record = %v, %v; want one stack without kernel functions", resp, err)
	}
	if _, err := api.Record(t.Context(), &profilev1.RecordRequest{Namespace: "shop", Workload: "web", Pod: "failing"}); err == nil ||
		strings.Contains(err.Error(), "secret") {
		t.Errorf("Record = %v, want an error without details", err)
	}
	for _, req := range []*profilev1.RecordRequest{
		{},
		{Pid: 1},
		{Namespace: "shop"},
		{Namespace: "shop", Workload: "web", Pid: 1},
		{Namespace: "data", Workload: "db"},
		{Namespace: "shop", Workload: "web", Pod: "revoked"},
	} {
		if _, err := api.Record(t.Context(), req); errs.Code(err) != codes.PermissionDenied {
			t.Errorf("Record(%v) = %v, want a refusal", req, err)
		}
	}
}

func TestOneUserCanRecordManyProfiles(t *testing.T) {
	f, _ := newObserved(t)
	began, end := make(chan struct{}, rowapi.MaxProfiles+1), make(chan struct{})
	f.Record = func(ctx context.Context, _ *profilev1.RecordRequest) (*profilev1.RecordResponse, error) {
		began <- struct{}{}
		select {
		case <-end:
		case <-ctx.Done():
		}
		return new(profilev1.RecordResponse), nil
	}
	api := profilesvc.NewProfilerClient(f.connect(t, pki.RoleClient, "user"))
	record := func() error {
		_, err := api.Record(t.Context(), &profilev1.RecordRequest{Namespace: "shop", Workload: "web"})
		return err
	}
	results := make(chan error, rowapi.MaxProfiles)
	for range rowapi.MaxProfiles {
		go func() { results <- record() }()
		select {
		case <-began:
		case err := <-results:
			t.Fatalf("a profile within the limit: %v", err)
		}
	}
	if err := record(); errs.Code(err) != codes.ResourceExhausted {
		t.Errorf("a profile beyond the limit: %v", err)
	}
	close(end)
	for range rowapi.MaxProfiles {
		if err := <-results; err != nil {
			t.Error(err)
		}
	}
	if err := record(); err != nil {
		t.Errorf("a profile after the others have ended: %v", err)
	}
}
