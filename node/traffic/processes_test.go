//go:build linux

package traffic

import (
	"errors"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"testing"
	"time"

	"google.golang.org/grpc"

	"trivet/node/workload"
	"trivet/proto/tricorder/deployer"
)

// fakeStream plays the manager with scripted requests.
type fakeStream struct {
	grpc.ClientStream
	requests []*deployer.ContainerInfo
	replies  []*deployer.ProcessWrapper
}

func (s *fakeStream) Send(m *deployer.ProcessWrapper) error {
	s.replies = append(s.replies, m)
	return nil
}

func (s *fakeStream) Recv() (*deployer.ContainerInfo, error) {
	if len(s.requests) == 0 {
		return nil, io.EOF
	}
	next := s.requests[0]
	s.requests = s.requests[1:]
	return next, nil
}

func TestEveryContainerIsAnswered(t *testing.T) {
	t.Parallel()
	before := time.Now()
	sleep := exec.Command("sleep", "1000")
	if err := sleep.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = sleep.Process.Kill()
		_ = sleep.Wait()
	})
	ended := exec.Command("true")
	if err := ended.Run(); err != nil {
		t.Fatal(err)
	}
	pod := func(name string, processes ...*workload.Process) *workload.Pod {
		p := &workload.Pod{Name: name, UID: name}
		for _, x := range processes {
			p.Containers = append(p.Containers, workload.NewContainer("app", nil, nil, x))
		}
		return p
	}
	running, exited := workload.NewProcess(sleep.Process.Pid), workload.NewProcess(0)
	exited.Set(ended.Process.Pid, "containerd://over")
	set := workload.NewSet([]*workload.Workload{{Name: "w", Pods: []*workload.Pod{pod("a", running), pod("b", exited, nil)}}})
	s := &fakeStream{requests: []*deployer.ContainerInfo{
		{Id: running.ID(), Name: "app", PodUid: "a", PodName: "a", QosClass: "Burstable"}, {Id: "containerd://over"}, {Id: "containerd://never"}, {},
	}}
	requests := s.requests
	reporter := processReporter{Node: "n1", Source: workload.NewLatest(set), Logger: slog.New(slog.DiscardHandler)}
	if err := reporter.Serve(s); !errors.Is(err, io.EOF) {
		t.Errorf("Serve() = %v, want EOF", err)
	}
	if len(s.replies) != 1+len(requests) || s.replies[0].GetNodeName() != "n1" {
		t.Fatalf("replies = %v, want the node name and one reply per request", s.replies)
	}
	for i, a := range s.replies[1:] {
		if a.GetProcess().GetContainer() != requests[i] {
			t.Errorf("reply to %v names container %v", requests[i], a.GetProcess().GetContainer())
		}
		list := a.GetProcess().GetProcList()
		if i > 0 && len(list) > 0 {
			t.Errorf("%v has %v", requests[i], list)
		}
		if i > 0 {
			continue
		}
		if len(list) != 1 || int(list[0].GetId()) != sleep.Process.Pid {
			t.Fatalf("%v has %v, want %d", requests[i], list, sleep.Process.Pid)
		}
		// The boot time has a resolution of one second.
		if at := time.UnixMilli(list[0].GetCreateTime()); at.Before(before.Add(-2*time.Second)) || at.After(time.Now().Add(2*time.Second)) {
			t.Errorf("start time = %s, want about %s", at, before)
		}
	}
}

// A process name may contain the delimiters of /proc/PID/stat.
func TestStartTimeWithUnusualName(t *testing.T) {
	t.Parallel()
	want, err := startTime(os.Getpid())
	if err != nil || want <= 0 {
		t.Fatalf("startTime() = %d, %v", want, err)
	}
	if err := os.WriteFile("/proc/self/comm", []byte("x) R 1 (y"), 0); err != nil {
		t.Fatal(err)
	}
	if got, err := startTime(os.Getpid()); err != nil || got != want {
		t.Errorf("startTime() after renaming = %d, %v; want %d", got, err, want)
	}
}
