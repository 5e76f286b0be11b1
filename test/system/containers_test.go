//go:build e2e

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
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/containerd/containerd/v2/core/images"
	"github.com/google/go-cmp/cmp"

	"trivet/internal/sys/netns"
	"trivet/node/debug/image"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/test/kit/containerdtest"
	"trivet/test/kit/harness"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// A replica is one container of the workload, with the namespace of its callers.
type replica struct {
	*containerdtest.Container
	from *netnstest.Namespace
	addr netip.AddrPort
	net  *netnstest.Namespace
}

// attachNetwork gives the container an address, as CNI does after each start.
func (r *replica) attachNetwork(t *testing.T) {
	t.Helper()
	r.net = r.Net(t)
	_, end := netnstest.Connect(t, r.from, r.net)
	r.addr = netip.AddrPortFrom(end.V4, r.Port)
}

func (r *replica) downstream() *harness.Downstream { return harness.NewDownstream(r.from, r.addr) }

// dial opens a connection and returns the name in the backend's greeting. If the
// container itself responds, dial also checks that it saw the real source address.
func (r *replica) dial(ctx context.Context) (net.Conn, string, error) {
	ctx, cancel := context.WithTimeout(ctx, 8*time.Second)
	defer cancel()
	conn, err := netns.Dial(ctx, r.from.NS, "tcp", r.addr.String(), nil)
	if err != nil {
		return nil, "", err
	}
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	line, err := bufio.NewReaderSize(conn, 16).ReadString('\n') // no data follows the greeting
	backend, address, hasAddr := strings.Cut(strings.TrimSpace(line), " ")
	if err == nil && hasAddr && backend == r.ID && address != conn.LocalAddr().String() {
		err = fmt.Errorf("%s saw source address %s as %s", r.ID, conn.LocalAddr(), address)
	}
	if !stop() {
		err = errors.Join(err, context.Cause(ctx))
	}
	if err != nil {
		return nil, "", errors.Join(err, conn.Close())
	}
	return conn, backend, nil
}

// backend returns the name of the backend that serves a new connection.
func (r *replica) backend(ctx context.Context) (string, error) {
	conn, backend, err := r.dial(ctx)
	if err != nil {
		return "", err
	}
	return backend, conn.Close()
}

// hasSkLookup reports whether an sk_lookup program is attached to the container's
// namespace.
func (r *replica) hasSkLookup(t *testing.T) bool {
	t.Helper()
	var found *link.QueryResult
	if err := r.net.NS.WithFD(func(fd int) (err error) {
		found, err = link.QueryPrograms(link.QueryOptions{Target: fd, Attach: ebpf.AttachSkLookup})
		return err
	}); err != nil {
		t.Fatalf("query sk_lookup programs of %s: %v", r.ID, err)
	}
	return len(found.Programs) > 0
}

// replicas are the containers of a workload.
type replicas []*replica

// startReplicas starts two containers. Their image must already be loaded.
func startReplicas(t *testing.T, d *containerdtest.Daemon) replicas {
	t.Helper()
	downstreamNS := netnstest.New(t)
	var out replicas
	for i := range 2 {
		r := &replica{from: downstreamNS, Container: d.Run(t, containerdtest.Spec{
			Namespace: image.DefaultNamespace, Env: []string{"PRINT_REMOTE_ADDR=yes"},
			ID:     fmt.Sprintf("%s-%d", harness.Workload, i),
			Labels: map[string]string{"trivet/workload": harness.Workload, "trivet/port." + harness.PortName: "8080"},
		})}
		r.attachNetwork(t)
		out = append(out, r)
	}
	return out
}

// awaitBackends waits until connections to rs[i] are served by want[i].
func (rs replicas) awaitBackends(t *testing.T, want ...string) {
	t.Helper()
	for i, r := range rs {
		wait.For(t, waitTimeout, "connections to "+r.ID+" are served by "+want[i], func() error {
			got, err := r.backend(t.Context())
			if err == nil && got != want[i] {
				err = fmt.Errorf("served by %q", got)
			}
			return err
		})
	}
}

// TestContainers runs a node that discovers its workloads from containerd. It loads
// an image, intercepts two containers across restarts and an upgrade, debugs them,
// and checks that no resources are left behind.
func TestContainers(t *testing.T) {
	harness.Require(t)
	d := containerdtest.Start(t)
	empty := d.Inventory(t, image.DefaultNamespace)
	c := harness.StartServers(t, harness.Namespace)
	c.Containerd, c.Debug = d.Address, true
	c.StartNode(t, 0)
	loadImage(t, c)
	rs := startReplicas(t, d)

	rs.checkRestarts(t, c, d)
	checkProcessList(t, c, rs)
	rs.checkProtocols(t, c)
	rs.checkNodeUpgrade(t, c)
	checkContainerDebugging(t, c, rs)

	checkUninstall(t, c, rs)
	if err := c.Node.Stop(); err != nil {
		t.Error(err)
	}
	for _, r := range rs {
		r.Remove(t)
	}
	if err := d.Client.ImageService().Delete(containerdtest.In(t, image.DefaultNamespace), containerdtest.Greeter(t).Name,
		images.SynchronousDelete()); err != nil {
		t.Error(err)
	}
	if diff := cmp.Diff(empty, d.Inventory(t, image.DefaultNamespace)); diff != "" {
		t.Errorf("containerd inventory changed (-before +after):\n%s", diff)
	}
	if left, err := filepath.Glob("/sys/kernel/tracing/instances/trivet*"); err != nil || len(left) > 0 {
		t.Errorf("leftover ftrace instances: %v, %v", left, err)
	}
}

// checkRestarts checks that an intercept survives restarts of a container and of
// containerd.
func (rs replicas) checkRestarts(t *testing.T, c *harness.Cluster, d *containerdtest.Daemon) {
	t.Helper()
	const local = "developer"
	apps := []string{rs[0].ID, rs[1].ID}
	rs.awaitBackends(t, apps...)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: startGreeter(t, local)})
	i.Await(t, waitTimeout, "active", 0)
	rs.awaitBackends(t, local, local)

	rs[1].Stop(t)
	rs[1].Start(t)
	rs[1].attachNetwork(t)
	rs.awaitBackends(t, local, local)

	d.Kill(t)
	rs.awaitBackends(t, local, local)
	d.Launch(t)
	i.Interrupt(t)
	rs.awaitBackends(t, apps...)
}

// checkProtocols sends HTTP/1.1, HTTP/2 and gRPC through an intercept.
func (rs replicas) checkProtocols(t *testing.T, c *harness.Cluster) {
	t.Helper()
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "web", LocalPort: harness.StartWeb(t)})
	i.Await(t, waitTimeout, "active", 0)
	for _, r := range rs {
		if err := r.downstream().CheckProtocols(harness.Deadline(t, waitTimeout)); err != nil {
			t.Errorf("%s: %v", r.ID, err)
		}
	}
	i.Interrupt(t)
}

// checkNodeUpgrade checks that intercepted and non-intercepted connections survive
// a node upgrade.
func (rs replicas) checkNodeUpgrade(t *testing.T, c *harness.Cluster) {
	t.Helper()
	var apps []net.Conn
	for _, r := range rs {
		conn, backend, err := r.dial(t.Context())
		if err != nil || backend != r.ID {
			t.Fatalf("dial %s: greeting from %q, error %v", r.ID, backend, err)
		}
		defer conn.Close()
		apps = append(apps, conn)
	}
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "echo", LocalPort: harness.StartEcho(t)})
	i.Await(t, waitTimeout, "active", 0)
	echoConns := harness.StartEchoConns(t, 20, rs[0].downstream(), rs[1].downstream())
	echoConns.AwaitProgress(t, waitTimeout)
	upgradeNode(t, c)
	echoConns.AwaitProgress(t, waitTimeout)
	for n, conn := range apps {
		if err := roundTrip(conn, []byte("ping")); err != nil {
			t.Errorf("connection to %s: %v", rs[n].ID, err)
		}
	}
	if err := echoConns.Finish(harness.Deadline(t, waitTimeout)); err != nil {
		t.Error(err)
	}
	i.Interrupt(t)
	rs.awaitBackends(t, rs[0].ID, rs[1].ID)
}

// checkContainerDebugging traces a container's system calls and finds its pod in
// the node's log.
func checkContainerDebugging(t *testing.T, c *harness.Cluster, rs replicas) {
	t.Helper()
	env := loginDebugUser(t, c)
	ctx, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	wg.Go(func() {
		for ctx.Err() == nil {
			_, _ = rs[0].backend(ctx) // only needed to trigger accept4
		}
	})
	r := harness.Trivet(t, env, "debug", "trace", "--node", harness.NodeName, "--event", "syscalls:sys_enter_accept4", "--for", "2s")
	if r.Code != 0 || !strings.Contains(r.Out, "greeter-") {
		t.Errorf("trace: exit %d, %s%s", r.Code, r.Out, r.Err)
	}
	if r := harness.Trivet(t, env, "debug", "logs", "root.traffic", "--node", harness.NodeName); r.Code != 0 || !strings.Contains(r.Out, rs[0].ID) {
		t.Errorf("logs: exit %d, %s%s", r.Code, r.Out, r.Err)
	}
}

// checkProcessList waits until the node reports the current PID of every
// container.
func checkProcessList(t *testing.T, c *harness.Cluster, rs replicas) {
	t.Helper()
	wait.For(t, waitTimeout, "the container processes are listed", func() error {
		pids, err := c.ContainerPIDs(t)
		for _, x := range rs {
			if err != nil || !slices.Contains(pids, x.PID) {
				return fmt.Errorf("%s: PID %d is not among %v: %w", x.ID, x.PID, pids, err)
			}
		}
		return nil
	})
}

// checkUninstall removes the agents and checks that the containers keep serving.
func checkUninstall(t *testing.T, c *harness.Cluster, rs replicas) {
	t.Helper()
	ctx := harness.Deadline(t, waitTimeout)
	m := managersvc.NewManagerClient(dialUpstream(t, c, 0))
	alice, err := m.ArriveAsClient(ctx, clientInfo("alice", "2.30.0", harness.Namespace))
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range rs {
		if !r.hasSkLookup(t) {
			t.Errorf("%s has no agent before the uninstall", r.ID)
		}
	}
	if _, err := m.UninstallAgents(ctx, &manager.UninstallAgentsRequest{SessionInfo: alice, Agents: []string{harness.Workload}}); err != nil {
		t.Fatal(err)
	}
	for _, r := range rs {
		wait.For(t, waitTimeout, "the agent of "+r.ID+" is detached", func() error {
			if r.hasSkLookup(t) {
				return errors.New("sk_lookup program still attached")
			}
			return nil
		})
	}
	rs.awaitBackends(t, rs[0].ID, rs[1].ID)
}

// loadImage loads the container image through the CLI and a relay.
func loadImage(t *testing.T, c *harness.Cluster) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "image.tar")
	if err := os.WriteFile(file, containerdtest.Tar(t, containerdtest.Greeter(t).Docker(t)...), 0o600); err != nil {
		t.Fatal(err)
	}
	wait.For(t, waitTimeout, "the image is loaded", func() error {
		r := c.Trivet(t, harness.OperatorContext, "debug", "load-image", file, "--node", harness.NodeName)
		if r.Code != 0 {
			return errors.New(r.Err)
		}
		return nil
	})
}

// startGreeter starts a local server that writes line to each connection, and
// returns its port.
func startGreeter(t *testing.T, line string) (port int) {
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
