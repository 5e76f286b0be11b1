//go:build linux

package profiler

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/node/observe/pods"
	"trivet/node/observe/profiler/sampler"
	"trivet/node/workload/containerd"
	profilev1 "trivet/proto/trivet/profile/v1"
)

// findFake puts process 1 into shop/web, and the others into bank/web.
func findFake(pids []uint32, _ time.Duration) map[uint32]pods.Process {
	found := make(map[uint32]pods.Process)
	for _, pid := range pids {
		p := pods.Process{Names: containerd.Names{Namespace: "bank", Workload: "web", Pod: "web-0"}, PID: pid, LocalPID: pid, Running: true}
		if pid == 1 {
			p.Namespace = "shop"
		}
		found[pid] = p
	}
	return found
}

func TestRecordingWaitsAndSelects(t *testing.T) {
	req := request("web", 2*time.Second)
	r := newRecording(req, findFake, nil)
	report := &sampler.Report{Elapsed: time.Second, Hertz: 99, Frames: []string{"secret", "early"}, Samples: []sampler.Sample{
		{PID: 1, Command: "app", User: []uint32{1}, Count: 1}, {PID: 2, Command: "other", User: []uint32{0}, Count: 90},
	}}
	for range 5 {
		r.add(report)
	}
	if r.phase != preparing {
		t.Fatalf("phase = %d before the process is ready", r.phase)
	}
	report.Ready = map[uint32]string{1: "", 2: "a secret problem"}
	r.add(report)
	report.Frames[1] = "hot\xff"
	for r.phase != complete {
		r.add(report)
	}
	resp := r.result()
	if got := fold(resp); !slices.Equal(got, []string{"app;hot?", "app;hot?"}) || strings.Contains(resp.String(), "secret") {
		t.Errorf("got %v, want the 2 samples of process 1", resp)
	}
}

func TestRecordingIsBounded(t *testing.T) {
	r := newRecording(request("web", maxDuration), findFake, nil)
	r.phase = sampling
	const samples = 20_000
	for i := range samples {
		r.add(&sampler.Report{
			Hertz:   sampler.MaxHertz,
			Frames:  []string{fmt.Sprintf("%400d", i)},
			Samples: []sampler.Sample{{PID: 1, User: []uint32{0}, Count: 1}},
		})
	}
	resp := r.result()
	if size := len(resp.GetFrames()) * 400; size > maxBytes || len(fold(resp)) != samples || len(resp.GetWarnings()) != 1 {
		t.Errorf("got %d bytes, %d samples and the warnings %q", size, len(fold(resp)), resp.GetWarnings())
	}
}

func TestRecordingEndsWithItsProcess(t *testing.T) {
	for _, tt := range []struct {
		phase phase
		want  time.Duration
	}{{preparing, 0}, {sampling, 1700 * time.Millisecond}} {
		req := &profilev1.RecordRequest{Pid: 1, Duration: durationpb.New(time.Minute)}
		r := newRecording(req, func([]uint32, time.Duration) map[uint32]pods.Process {
			return map[uint32]pods.Process{1: {PID: 1, LocalPID: 1, Ended: 300 * time.Millisecond}}
		}, []pods.Process{{PID: 1, LocalPID: 1, Running: true}})
		r.phase = tt.phase
		r.add(&sampler.Report{Elapsed: 2 * time.Second, Hertz: sampler.MaxHertz})
		if r.phase != complete || r.elapsed != tt.want {
			t.Errorf("from phase %d: phase %d after %s, want complete after %s", tt.phase, r.phase, r.elapsed, tt.want)
		}
	}
}

func TestRecordingWarnsOfUnreadRuntimes(t *testing.T) {
	for _, tt := range []struct {
		read, unread uint32
		want         []string
	}{
		{0, 50, []string{"the Ruby functions in pod web-0 could not be read: too old"}},
		{50, 50, []string{"the Ruby functions in pod web-0 could not be read: too old"}},
		{90, 10, nil},
		{0, 2, nil},
	} {
		r := newRecording(request("web", maxDuration), findFake, nil)
		r.phase = sampling
		ruby := sampler.Runtime{Name: "Ruby", Reason: "too old"}
		r.add(&sampler.Report{Samples: []sampler.Sample{
			{PID: 1, Runtime: ruby, Count: tt.read},
			{PID: 1, Runtime: ruby, Count: tt.unread, Unread: true},
			{PID: 2, Runtime: sampler.Runtime{Name: "Secret"}, Count: 99, Unread: true},
		}})
		if got := r.result().GetWarnings(); !slices.Equal(got, tt.want) {
			t.Errorf("%d read and %d unread samples: got %q, want %q", tt.read, tt.unread, got, tt.want)
		}
	}
}
