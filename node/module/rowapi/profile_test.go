//go:build linux

package rowapi_test

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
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
	if _, err := api.Record(t.Context(), &profilev1.RecordRequest{Namespace: "shop", Workload: "web", Pod: "failing"}); err == nil || strings.Contains(err.Error(), "secret") {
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

func TestOneTenantCannotTakeAllProfiles(t *testing.T) {
	f, _ := newObserved(t)
	began := make(chan struct{})
	f.Record = func(ctx context.Context, req *profilev1.RecordRequest) (*profilev1.RecordResponse, error) {
		if req.GetPod() == "long" {
			began <- struct{}{}
			<-ctx.Done()
		}
		return new(profilev1.RecordResponse), nil
	}
	record := func(api profilesvc.ProfilerClient, pod string) error {
		_, err := api.Record(t.Context(), &profilev1.RecordRequest{Namespace: "shop", Workload: "web", Pod: pod})
		return err
	}
	greedy := profilesvc.NewProfilerClient(f.connect(t, pki.RoleClient, "greedy"))
	for range 4 {
		go func() { _ = record(greedy, "long") }() // ends with the test
		<-began
	}
	if err := record(greedy, ""); errs.Code(err) != codes.ResourceExhausted {
		t.Errorf("a fifth profile: %v", err)
	}
	if err := record(profilesvc.NewProfilerClient(f.connect(t, pki.RoleClient, "other")), ""); err != nil {
		t.Errorf("a profile of another user: %v", err)
	}
}

func TestOneNamespaceCannotTakeAllProfiles(t *testing.T) {
	f, _ := newObserved(t)
	results := make(chan error, 12)
	f.Record = func(ctx context.Context, req *profilev1.RecordRequest) (*profilev1.RecordResponse, error) {
		if req.GetNamespace() == "shop" {
			results <- nil
			<-ctx.Done()
		}
		return new(profilev1.RecordResponse), nil
	}
	for _, user := range []string{"a", "b", "c"} {
		api := profilesvc.NewProfilerClient(f.connect(t, pki.RoleClient, user))
		for range 4 {
			go func() { // ends with the test
				_, err := api.Record(t.Context(), &profilev1.RecordRequest{Namespace: "shop", Workload: "web"})
				results <- err
			}()
			<-results
		}
	}
	other := profilesvc.NewProfilerClient(f.connect(t, pki.RoleClient, "other"))
	if _, err := other.Record(t.Context(), &profilev1.RecordRequest{Namespace: "data", Workload: "cache"}); err != nil {
		t.Errorf("a profile of another namespace: %v", err)
	}
}
