package system

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/containerd/containerd/v2/core/images"
	"github.com/google/go-cmp/cmp"

	"trivet/internal/netns"
	"trivet/internal/netns/netnstest"
	"trivet/node/debug/image"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/test/containerdtest"
	"trivet/test/harness"
	"trivet/test/wait"
)

// replica is one of a workload's containers, and where its visitors come from.
type replica struct {
	*containerdtest.Container
	from *netnstest.Namespace
	at   netip.AddrPort
	net  *netnstest.Namespace
}

// join gives the container's network an address, as CNI does after each start.
func (r *replica) join(t *testing.T) {
	t.Helper()
	r.net = r.Net(t)
	_, end := netnstest.Connect(t, r.from, r.net)
	r.at = netip.AddrPortFrom(end.V4, r.Port)
}

// visitor is one of the container.
func (r *replica) visitor() *harness.Downstream { return harness.NewDownstream(r.from, r.at) }

// enter opens a connection and returns who has greeted there. An app also says who it
// takes the visitor for, which has to be right.
func (r *replica) enter(ctx context.Context) (net.Conn, string, error) {
	ctx, cancel := context.WithTimeout(ctx, 8*time.Second)
	defer cancel()
	conn, err := netns.Dial(ctx, r.from.NS, "tcp", r.at.String(), nil)
	if err != nil {
		return nil, "", err
	}
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	line, err := bufio.NewReaderSize(conn, 16).ReadString('\n') // nothing comes behind it
	who, address, knows := strings.Cut(strings.TrimSpace(line), " ")
	if err == nil && knows && who == r.ID && address != conn.LocalAddr().String() {
		err = fmt.Errorf("%s takes %s for %s", r.ID, conn.LocalAddr(), address)
	}
	if !stop() {
		err = errors.Join(err, context.Cause(ctx))
	}
	if err != nil {
		return nil, "", errors.Join(err, conn.Close())
	}
	return conn, who, nil
}

// visit returns who greets a new visitor.
func (r *replica) visit(ctx context.Context) (string, error) {
	conn, who, err := r.enter(ctx)
	if err != nil {
		return "", err
	}
	return who, conn.Close()
}

// stolen tells whether a program of the kernel looks at who visits the container.
func (r *replica) stolen(t *testing.T) bool {
	t.Helper()
	var found *link.QueryResult
	if err := r.net.NS.WithFD(func(fd int) (err error) {
		found, err = link.QueryPrograms(link.QueryOptions{Target: fd, Attach: ebpf.AttachSkLookup})
		return err
	}); err != nil {
		t.Fatalf("ask for programs in the network of %s: %v", r.ID, err)
	}
	return len(found.Programs) > 0
}

// replicas are the containers of a workload.
type replicas []*replica

// startReplicas starts two, of an image that is there.
func startReplicas(t *testing.T, d *containerdtest.Daemon) replicas {
	t.Helper()
	visitors := netnstest.New(t)
	var out replicas
	for i := range 2 {
		r := &replica{from: visitors, Container: d.Run(t, containerdtest.Spec{
			Namespace: image.DefaultNamespace, Env: []string{"KNOWS_VISITORS=yes"},
			ID:     fmt.Sprintf("%s-%d", harness.Workload, i),
			Labels: map[string]string{"trivet/workload": harness.Workload, "trivet/port." + harness.PortName: "8080"},
		})}
		r.join(t)
		out = append(out, r)
	}
	return out
}

// answered waits until each container's visitors are answered by who is named for it.
func (rs replicas) answered(t *testing.T, by ...string) {
	t.Helper()
	for i, r := range rs {
		wait.For(t, waitTimeout, "visitors of "+r.ID+" are answered by "+by[i], func() error {
			got, err := r.visit(t.Context())
			if err == nil && got != by[i] {
				err = fmt.Errorf("%q answered", got)
			}
			return err
		})
	}
}

// TestContainers is the whole story: an image, two containers of it, intercepts of both,
// a restart of everything that can be restarted, a look into the node, and nothing that is
// left. The node knows nothing but where containerd is.
func TestContainers(t *testing.T) {
	harness.Require(t)
	d := containerdtest.Start(t)
	empty := d.Inventory(t, image.DefaultNamespace)
	c := harness.StartServers(t, harness.Namespace)
	c.Containerd, c.Debug = d.Address, true
	c.StartNode(t, 0)
	loadImage(t, c)
	both := startReplicas(t, d)

	both.follow(t, c, d)
	listProcesses(t, c, both)
	both.speak(t, c)
	both.outliveAnUpgrade(t, c)
	lookAtContainers(t, c, both)

	uninstall(t, c, both)
	if err := c.Node.Stop(); err != nil {
		t.Error(err)
	}
	for _, r := range both {
		r.Remove(t)
	}
	if err := d.Client.ImageService().Delete(containerdtest.In(t, image.DefaultNamespace), containerdtest.Greeter(t).Name, images.SynchronousDelete()); err != nil {
		t.Error(err)
	}
	if diff := cmp.Diff(empty, d.Inventory(t, image.DefaultNamespace)); diff != "" {
		t.Errorf("containerd has something else by now (-before +after):\n%s", diff)
	}
	if left, err := filepath.Glob("/sys/kernel/tracing/instances/trivet*"); err != nil || len(left) > 0 {
		t.Errorf("traces are left: %v, %v", left, err)
	}
}

// follow has visitors of both answered by the developer, whatever is restarted.
func (rs replicas) follow(t *testing.T, c *harness.Cluster, d *containerdtest.Daemon) {
	t.Helper()
	const local = "developer"
	apps := []string{rs[0].ID, rs[1].ID}
	rs.answered(t, apps...)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: greet(t, local)})
	i.Await(t, waitTimeout, "active", 0)
	rs.answered(t, local, local)

	rs[1].Stop(t)
	rs[1].Start(t)
	rs[1].join(t)
	rs.answered(t, local, local)

	d.Kill(t)
	rs.answered(t, local, local)
	d.Launch(t)
	i.Interrupt(t)
	rs.answered(t, apps...)
}

// speak has the developer answer in what services speak.
func (rs replicas) speak(t *testing.T, c *harness.Cluster) {
	t.Helper()
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "web", LocalPort: harness.StartWeb(t)})
	i.Await(t, waitTimeout, "active", 0)
	for _, r := range rs {
		if err := r.visitor().CheckProtocols(harness.Deadline(t, waitTimeout)); err != nil {
			t.Errorf("%s: %v", r.ID, err)
		}
	}
	i.Interrupt(t)
}

// outliveAnUpgrade has another program take the node's place while connections with the
// developer and with the apps are at work.
func (rs replicas) outliveAnUpgrade(t *testing.T, c *harness.Cluster) {
	t.Helper()
	var apps []net.Conn
	for _, r := range rs {
		conn, who, err := r.enter(t.Context())
		if err != nil || who != r.ID {
			t.Fatalf("%s is greeted by %q, %v", r.ID, who, err)
		}
		defer conn.Close()
		apps = append(apps, conn)
	}
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "echo", LocalPort: harness.StartEcho(t)})
	i.Await(t, waitTimeout, "active", 0)
	talks := harness.StartEchoConns(t, 20, rs[0].visitor(), rs[1].visitor())
	talks.AwaitProgress(t, waitTimeout)
	upgradeNode(t, c)
	talks.AwaitProgress(t, waitTimeout)
	for n, conn := range apps {
		if err := exchange(conn, []byte("are you still there?")); err != nil {
			t.Errorf("the connection with %s: %v", rs[n].ID, err)
		}
	}
	if err := talks.Finish(harness.Deadline(t, waitTimeout)); err != nil {
		t.Error(err)
	}
	i.Interrupt(t)
	rs.answered(t, rs[0].ID, rs[1].ID)
}

// lookAtContainers sees an app's system calls, and in the node's log what became of its pod.
func lookAtContainers(t *testing.T, c *harness.Cluster, both replicas) {
	t.Helper()
	env := loginDebugUser(t, c)
	ctx, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	wg.Go(func() {
		for ctx.Err() == nil {
			_, _ = both[0].visit(ctx) // the app accepts it
		}
	})
	r := harness.Trivet(t, env, "debug", "trace", "--node", harness.NodeName, "--event", "syscalls:sys_enter_accept4", "--for", "2s")
	if r.Code != 0 || !strings.Contains(r.Out, "greeter-") {
		t.Errorf("trace: exit %d, %s%s", r.Code, r.Out, r.Err)
	}
	if r := harness.Trivet(t, env, "debug", "logs", "root.traffic", "--node", harness.NodeName); r.Code != 0 || !strings.Contains(r.Out, both[0].ID) {
		t.Errorf("logs: exit %d, %s%s", r.Code, r.Out, r.Err)
	}
}

// listProcesses sees what runs in the containers by now, of which one has started again.
func listProcesses(t *testing.T, c *harness.Cluster, both replicas) {
	t.Helper()
	wait.For(t, waitTimeout, "the processes of both containers are listed", func() error {
		r := c.Trivet(t, harness.OperatorContext, "process", "list", "--node", harness.NodeName)
		for _, x := range both {
			if r.Code != 0 || !slices.Contains(strings.Fields(r.Out), strconv.Itoa(x.PID)) {
				return fmt.Errorf("%s has process %d; exit %d, %s%s", x.ID, x.PID, r.Code, r.Out, r.Err)
			}
		}
		return nil
	})
}

// uninstall has the agents taken away, which no container notices.
func uninstall(t *testing.T, c *harness.Cluster, both replicas) {
	t.Helper()
	ctx := harness.Deadline(t, waitTimeout)
	m := managersvc.NewManagerClient(plainly(t, c, 0))
	alice, err := m.ArriveAsClient(ctx, published("alice", "2.30.0", harness.Namespace))
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range both {
		if !r.stolen(t) {
			t.Errorf("%s had no agent before", r.ID)
		}
	}
	if _, err := m.UninstallAgents(ctx, &manager.UninstallAgentsRequest{SessionInfo: alice, Agents: []string{harness.Workload}}); err != nil {
		t.Fatal(err)
	}
	for _, r := range both {
		wait.For(t, waitTimeout, "the agent of "+r.ID+" leaves the kernel", func() error {
			if r.stolen(t) {
				return errors.New("there is still a program")
			}
			return nil
		})
	}
	both.answered(t, both[0].ID, both[1].ID)
}

// loadImage loads the image that containers run, as a user does, who reaches the node
// through the servers.
func loadImage(t *testing.T, c *harness.Cluster) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "image.tar")
	if err := os.WriteFile(file, containerdtest.Tar(t, containerdtest.Greeter(t).Docker(t)...), 0o600); err != nil {
		t.Fatal(err)
	}
	wait.For(t, waitTimeout, "the node takes an image", func() error {
		r := c.Trivet(t, harness.OperatorContext, "debug", "load-image", file, "--node", harness.NodeName)
		if r.Code != 0 {
			return errors.New(r.Err)
		}
		return nil
	})
}

// greet answers each visitor of a port of this machine with a line, until the test
// ends.
func greet(t *testing.T, line string) (port int) {
	t.Helper()
	ln, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			fmt.Fprintln(conn, line)
			conn.Close()
		}
	}()
	t.Cleanup(func() { ln.Close(); <-ended })
	return ln.Addr().(*net.TCPAddr).Port
}
