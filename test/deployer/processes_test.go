package deployer

import (
	"context"
	"errors"
	"io"
	"maps"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	nodev1 "trivet/proto/trivet/node/v1"
	processv1 "trivet/proto/trivet/process/v1"
	"trivet/proto/trivet/process/v1/processsvc"
	"trivet/test/wait"
)

// collector plays the agent's half of ProcessCollector: one process for each container, but none for
// those that are gone and nothing at all about the silent one.
type collector struct {
	asked chan *deployer.ContainerInfo
	leave func()
}

func (r *rig) collect(conn grpc.ClientConnInterface, node string) collector {
	r.t.Helper()
	ctx, cancel := context.WithCancel(r.ctx)
	stream, err := deployersvc.NewProcessCollectorClient(conn).ReportProcess(ctx)
	must(r.t, err)
	must(r.t, stream.Send(&deployer.ProcessWrapper{Msg: &deployer.ProcessWrapper_NodeName{NodeName: node}}))
	c := collector{asked: make(chan *deployer.ContainerInfo, 1000)}
	done := make(chan struct{})
	c.leave = func() { cancel(); <-done }
	r.t.Cleanup(c.leave)
	go func() {
		defer close(done)
		for {
			info, err := stream.Recv()
			if err != nil {
				return
			}
			c.asked <- info
			answer := &deployer.ProcessInfo{Container: info}
			switch info.GetName() {
			case "silent":
				continue
			case "gone":
			default:
				answer.ProcList = []*deployer.Process{{Id: 42, CreateTime: 1_700_000_000_123}}
			}
			_ = stream.Send(&deployer.ProcessWrapper{Msg: &deployer.ProcessWrapper_Process{Process: answer}})
		}
	}()
	return c
}

// processes lists what a server says of a node, with what is missing.
func (r *rig) processes(server int, node string) (lines []string, err error) {
	stream, err := processsvc.NewProcessesClient(r.Conn(r.Servers[server], pki.RoleViewer, "eve")).List(r.ctx, &processv1.ListRequest{Node: node})
	must(r.t, err)
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			slices.Sort(lines)
			return lines, nil
		}
		if err != nil {
			return nil, err
		}
		if m.GetProblem() != "" {
			lines = append(lines, m.GetProblem())
		}
		for _, c := range m.GetContainers() {
			for _, p := range c.GetProcList() {
				if p.GetId() != 42 || p.GetCreateTime() != 1_700_000_000_123 {
					r.t.Errorf("process %v", p)
				}
				lines = append(lines, strings.Join([]string{m.GetNode(), c.GetContainer().GetPodName(), c.GetContainer().GetName()}, " "))
			}
		}
	}
}

func workloads(namespaces ...string) *nodev1.Workloads {
	w := new(nodev1.Workloads)
	for _, ns := range namespaces {
		pod := &nodev1.Pod{Name: ns + "-0", Uid: ns + "-uid", Ip: "10.0.0.5"}
		for _, name := range []string{"app", "gone"} {
			pod.Containers = append(pod.Containers, &nodev1.Container{Name: name, Id: "containerd://" + ns + name})
		}
		pod.Containers = append(pod.Containers, &nodev1.Container{Name: "ended"})
		w.Workloads = append(w.Workloads, &nodev1.Workload{Namespace: ns, Name: "web", Kind: "Deployment", Pods: []*nodev1.Pod{pod}})
	}
	return w
}

// TestProcessesOfContainers: agents are asked about the containers of their nodes, when they come and
// when somebody wants to know, through any server.
func TestProcessesOfContainers(t *testing.T) {
	r := newRig(t, 3)
	r.node(0, "n1", "boot", workloads("default"))
	r.node(0, "n2", "boot", workloads("default", "secret"))
	conns := []*grpc.ClientConn{r.Conn(r.Servers[1], pki.RoleNode, "n1"), r.Conn(r.Servers[2], pki.RoleNode, "n2")}
	first, second := r.collect(conns[0], "n1"), r.collect(conns[1], "n2")
	want := &deployer.ContainerInfo{Id: "containerd://defaultapp", Name: "app", PodUid: "default-uid", PodName: "default-0"}
	if got := <-first.asked; got.String() != want.String() {
		t.Errorf("the agent is asked about %v, want %v", got, want)
	}
	lines := func(server int, node string, want ...string) {
		t.Helper()
		if got, err := r.processes(server, node); err != nil || !slices.Equal(got, want) {
			t.Errorf("node %q by server %d: %q, %v; want %q", node, server+1, got, err, want)
		}
	}
	lines(0, "", "n1 default-0 app", "n2 default-0 app", "n2 secret-0 app")
	lines(1, "n2", "n2 default-0 app", "n2 secret-0 app")

	// Agents without certificates hear of the namespaces that are theirs, and are nobody else.
	stock := r.collect(r.plain(0), "n2")
	wait.Until(t, "the published agent has answered", func() bool {
		got, err := r.processes(1, "")
		return err == nil && slices.Contains(got, "compat:n2 default-0 app")
	})
	seen := make(map[string]bool)
	for len(stock.asked) > 0 {
		seen[(<-stock.asked).GetPodName()] = true
	}
	if !maps.Equal(seen, map[string]bool{"default-0": true}) {
		t.Errorf("it was asked about %v", seen)
	}

	// One that leaves, twice, takes nobody along.
	for range 2 {
		first.leave()
		wait.Until(t, "the node tells nobody", func() bool {
			_, err := r.processes(2, "n1")
			return errs.Reason(err) == "NODE_SILENT"
		})
		first = r.collect(conns[0], "n1")
		<-first.asked
	}
	lines(2, "n2", "n2 default-0 app", "n2 secret-0 app")
	for len(second.asked) > 0 {
		<-second.asked
	}
	if _, err := r.processes(0, "n3"); errs.Reason(err) != "NODE_NOT_FOUND" {
		t.Errorf("a node that there is not: %v", err)
	}

	// A container that is not answered about costs its line, and is named.
	silent := workloads("default")
	silent.Workloads[0].Pods[0].Containers = append(silent.Workloads[0].Pods[0].Containers, &nodev1.Container{Name: "silent", Id: "containerd://s"})
	r.node(0, "n1", "boot", silent)
	for (<-first.asked).GetName() != "silent" {
	}
	lines(0, "n1", "n1 default-0 app", "node n1 has not answered about 1 of its containers")
}

// TestCollectorsThatAreWrong are told so.
func TestCollectorsThatAreWrong(t *testing.T) {
	r := newRig(t, 1)
	r.node(0, "n1", "boot", nil)
	name := func(n string) *deployer.ProcessWrapper {
		return &deployer.ProcessWrapper{Msg: &deployer.ProcessWrapper_NodeName{NodeName: n}}
	}
	conn := r.Conn(r.Servers[0], pki.RoleNode, "n1")
	for _, c := range []struct {
		name, reason string
		says         []*deployer.ProcessWrapper
	}{
		{"nothing", "MISSING_FIELD", []*deployer.ProcessWrapper{{}}},
		{"processes first", "MISSING_FIELD", []*deployer.ProcessWrapper{{Msg: &deployer.ProcessWrapper_Process{}}}},
		{"another node", "NOT_YOUR_NAME", []*deployer.ProcessWrapper{name("n2")}},
		{"its name twice", "MISSING_FIELD", []*deployer.ProcessWrapper{name("n1"), name("n1")}},
	} {
		stream, err := deployersvc.NewProcessCollectorClient(conn).ReportProcess(r.ctx)
		must(t, err)
		for _, m := range c.says {
			must(t, stream.Send(m))
		}
		if _, err := stream.Recv(); errs.Reason(err) != c.reason {
			t.Errorf("%s: %v, want %s", c.name, err, c.reason)
		}
	}
}
