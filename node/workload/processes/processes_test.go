package processes

import (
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

// stream is a manager that asks what a test says.
type stream struct {
	grpc.ClientStream
	asks    []*deployer.ContainerInfo
	answers []*deployer.ProcessWrapper
}

func (s *stream) Send(m *deployer.ProcessWrapper) error {
	s.answers = append(s.answers, m)
	return nil
}

func (s *stream) Recv() (*deployer.ContainerInfo, error) {
	if len(s.asks) == 0 {
		return nil, io.EOF
	}
	next := s.asks[0]
	s.asks = s.asks[1:]
	return next, nil
}

// TestEveryContainerIsAnswered: with its processes and their times, or with none.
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
	runs, over := workload.NewProcess(sleep.Process.Pid), workload.NewProcess(0)
	over.Set(ended.Process.Pid, "containerd://over")
	set := workload.NewSet([]*workload.Workload{{Name: "w", Pods: []*workload.Pod{pod("a", runs), pod("b", over, nil)}}})
	s := &stream{asks: []*deployer.ContainerInfo{
		{Id: runs.ID(), Name: "app", PodUid: "a", PodName: "a", QosClass: "Burstable"}, {Id: "containerd://over"}, {Id: "containerd://never"}, {},
	}}
	asked := s.asks
	teller := Teller{Node: "n1", Source: workload.NewLatest(set), Logger: slog.New(slog.DiscardHandler)}
	if err := teller.Serve(s); err != io.EOF {
		t.Errorf("it ended with %v", err)
	}
	if len(s.answers) != 1+len(asked) || s.answers[0].GetNodeName() != "n1" {
		t.Fatalf("it says %v", s.answers)
	}
	for i, a := range s.answers[1:] {
		if a.GetProcess().GetContainer() != asked[i] {
			t.Errorf("the answer to %v is about %v", asked[i], a.GetProcess().GetContainer())
		}
		list := a.GetProcess().GetProcList()
		if i > 0 && len(list) > 0 {
			t.Errorf("%v has %v", asked[i], list)
		}
		if i > 0 {
			continue
		}
		if len(list) != 1 || int(list[0].GetId()) != sleep.Process.Pid {
			t.Fatalf("%v has %v, want %d", asked[i], list, sleep.Process.Pid)
		}
		// The kernel tells when it has started in whole seconds.
		if at := time.UnixMilli(list[0].GetCreateTime()); at.Before(before.Add(-2*time.Second)) || at.After(time.Now().Add(2*time.Second)) {
			t.Errorf("it was started at %s, not %s", at, before)
		}
	}
}

// TestStrangeNames: a process may call itself whatever it likes.
func TestStrangeNames(t *testing.T) {
	t.Parallel()
	if after, ok := startOf(os.Getpid()); !ok || after <= 0 {
		t.Errorf("this process has started %s after the machine, %t", after, ok)
	}
	if err := os.WriteFile("/proc/self/comm", []byte("x) R 1 (y"), 0); err != nil {
		t.Fatal(err)
	}
	if after, ok := startOf(os.Getpid()); !ok || after <= time.Second {
		t.Errorf("under a strange name it has started %s after the machine, %t", after, ok)
	}
}
