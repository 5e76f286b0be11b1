//go:build e2e

package system

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/client"
	"trivet/internal/auth/provision"
	"trivet/internal/output/render"
	"trivet/test/kit/harness"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// A backgroundCLI is a running CLI command.
type backgroundCLI struct {
	*harness.Process
	out watchOutput
}

func startCLI(t *testing.T, name string, env []string, args ...string) *backgroundCLI {
	t.Helper()
	p := new(backgroundCLI)
	p.Process = harness.Launch(t, harness.Command{Name: name, Path: harness.Binary(t), Env: env, Args: args, Stdout: &p.out})
	return p
}

// await waits until the command prints a match for pattern, and returns its submatches.
func (p *backgroundCLI) await(t *testing.T, pattern string) (match []string) {
	t.Helper()
	re := regexp.MustCompile(pattern)
	wait.For(t, waitTimeout, p.Name+" prints "+pattern, func() error {
		text := p.out.String() + p.Stderr()
		if match = re.FindStringSubmatch(text); match == nil {
			return fmt.Errorf("output so far:\n%s", text)
		}
		return nil
	})
	return match
}

// awaitForwarding waits until port is forwarded to pod, and returns its local end.
func (p *backgroundCLI) awaitForwarding(t *testing.T, port, pod string) *harness.Downstream {
	t.Helper()
	match := p.await(t, `Forwarding from (127\.0\.0\.1:\d+) -> `+port+` \(pod `+pod)
	return harness.NewDownstream(netnstest.Host(t), netip.MustParseAddrPort(match[1]))
}

// wantExit waits for the command to exit with the given code and error message.
func (p *backgroundCLI) wantExit(t *testing.T, code int, pattern string) {
	t.Helper()
	if got, err := p.Wait(harness.Deadline(t, waitTimeout)); err != nil || got != code {
		t.Errorf("%s: exit %d, %v; want %d\n%s", p.Name, got, err, code, p.Stderr())
	}
	p.await(t, pattern)
}

// startPodEcho starts an echo server on the pod's loopback and returns its port.
func startPodEcho(t *testing.T, c *harness.Cluster) string {
	t.Helper()
	return fmt.Sprint(harness.StartEchoIn(t, c.Pod))
}

// killRelay kills a server that relays a carrier and returns its index.
func killRelay(t *testing.T, c *harness.Cluster) (server int) {
	t.Helper()
	wait.Until(t, "a server relays a carrier", func() bool {
		carriers, _ := c.Carriers(t.Context())
		server = slices.IndexFunc(carriers, func(n float64) bool { return n > 0 })
		return server >= 0
	})
	if err := c.Dev.Servers[server].Kill(); err != nil {
		t.Fatal(err)
	}
	return server
}

func TestPortForwardSurvivesRelayDeathAndNodeUpgrade(t *testing.T) {
	c := harness.Start(t)
	echoPort := startPodEcho(t, c)
	p := startCLI(t, "connect", c.Env(harness.ClientContext), "connect", "--via", "relay", harness.Workload, ":"+echoPort, harness.PortName)
	echo, web := p.awaitForwarding(t, echoPort, "web-0"), p.awaitForwarding(t, harness.PortName, "web-0")
	conns := harness.StartEchoConns(t, 16, echo)
	load := harness.StartLoad(web)
	defer load.Stop()
	awaitProgress := func() {
		t.Helper()
		conns.AwaitProgress(t, waitTimeout)
		if err := load.Await(harness.Deadline(t, waitTimeout), 10, harness.App, time.Now()); err != nil {
			t.Fatal(err)
		}
	}
	awaitProgress()
	server := killRelay(t, c)
	awaitProgress()
	c.Restart(t, server)

	oldPID := c.TrafficPID(t)
	upgradeNode(t, c)
	awaitProgress()
	killRelay(t, c)
	awaitProgress()
	if err := conns.Finish(harness.Deadline(t, waitTimeout)); err != nil {
		t.Error(err)
	}
	wait.Until(t, "the old traffic process has drained", func() bool { return syscall.Kill(oldPID, 0) != nil })
	if err := harness.CheckBackend(load.Stop(), harness.App); err != nil {
		t.Errorf("%v\n%s", err, p.Stderr())
	}
}

func TestPortForwardFollowsPods(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	p := startCLI(t, "connect", c.Env(harness.ClientContext), "connect", harness.Workload, harness.PortName)
	web := p.awaitForwarding(t, harness.PortName, "web-0")
	// newPod starts an application on another port number and returns its workloads file.
	newPod := func(name, backend string) []byte {
		ns := netnstest.New(t)
		_, end := netnstest.Connect(t, netnstest.New(t), ns)
		harness.StartNginx(t, ns, t.TempDir(), backend, netip.AddrPortFrom(end.V4, 81))
		return fmt.Appendf(nil, "workloads: [{namespace: %s, name: web, kind: Deployment, pods: [{name: %s, netns: %s, ip: %s, %s}]}]",
			harness.Namespace, name, ns.Path, end.V4, "containers: [{name: nginx, ports: [{name: http, port: 81}]}]")
	}
	wantPod := func(name, backend string) {
		t.Helper()
		p.awaitForwarding(t, harness.PortName, name)
		if r := web.Get(t.Context()); r.Backend != backend {
			t.Errorf("response = %s, want one from %s", r, name)
		}
	}

	if err := c.Nginx.Stop(); err != nil {
		t.Fatal(err)
	}
	p.await(t, "Waiting for port http: nothing is listening on port 8080 of pod web-0")
	if r := web.Get(t.Context()); r.Err == nil {
		t.Errorf("response from a stopped application = %s, want an error", r)
	}
	p.await(t, "failed: connect to port 8080 of pod web-0: connection refused")

	if err := errors.Join(
		os.WriteFile(filepath.Join(c.Dir, "workloads.yaml"), newPod("web-1", harness.Local), 0o600),
		c.Node.Signal(syscall.SIGHUP),
	); err != nil {
		t.Fatal(err)
	}
	wantPod("web-1", harness.Local)

	// The manager still lists the pod of the dead node.
	c.AddNode(t, "node-2", newPod("web-2", harness.App))
	if err := c.Node.Kill(); err != nil {
		t.Fatal(err)
	}
	wantPod("web-2", harness.App)
}

func TestPortForwardAccess(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	echoPort := startPodEcho(t, c)
	run := func(args ...string) harness.Result {
		r := c.Trivet(t, harness.ClientContext, append([]string{"connect"}, args...)...)
		if r.Out != "" {
			t.Errorf("connect %v printed %q, want no output", args, r.Out)
		}
		return r
	}
	run("missing", ":80").WantFailure(t, render.ExitNotFound, `"missing" not found`, "trivet list")
	if r := run(harness.Workload, harness.UDPPortName); r.Code == 0 || !strings.Contains(r.Err, `has no TCP port "dns"`) {
		t.Errorf("UDP port: exit %d, %s", r.Code, r.Err)
	}

	p := startCLI(t, "connect", c.Env(harness.ClientContext), "connect", harness.Workload, ":"+echoPort, ":1")
	p.awaitForwarding(t, echoPort, "web-0")
	p.await(t, "Waiting for port 1: nothing is listening")
	if out := p.out.String(); strings.Contains(out, "-> 1 ") {
		t.Errorf("a closed port was reported as forwarded:\n%s", out)
	}

	// A client that ignores the manager, here because it is cut off, is stopped by the node.
	conn := dialWithoutManager(t, c, echoPort)
	c.MustRun(t, "admin", "identity", "deny", "client/"+harness.OtherClientContext, "--reason", "test")
	if _, err := conn.Read(make([]byte, 1)); client.Reason(err) != "POD_ACCESS_REVOKED" {
		t.Errorf("Read() after the denial = %v, want POD_ACCESS_REVOKED", err)
	}

	c.MustRun(t, "admin", "policy", "set", "dev", "--namespaces", "other", "--allow", "steal")
	p.wantExit(t, render.ExitDenied, "no policy allows")
	run(harness.Workload, ":80").WantFailure(t, render.ExitDenied, "no policy allows", "did you mean -n other?")
	c.MustRun(t, "admin", "policy", "set", "dev", "--allow", "copy")
	run(harness.Workload, ":80").WantFailure(t, render.ExitDenied, `does not allow "connect"`, "trivet admin policy allow dev connect")
	audit := c.AuditLog(t)
	if !strings.Contains(audit, "workload.port-forward") || !strings.Contains(audit, "access.connect") {
		t.Errorf("accesses are missing from the audit log:\n%s", audit)
	}
}

// A partitionDialer reaches only the node once its context is done.
type partitionDialer struct {
	ctx  context.Context
	node string
}

func (d partitionDialer) Dial(ctx context.Context, address string) (net.Conn, error) {
	if address == d.node {
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}
	conn, err := new(net.Dialer).DialContext(d.ctx, "tcp", address)
	if err == nil {
		context.AfterFunc(d.ctx, func() { conn.Close() })
	}
	return conn, err
}

// dialWithoutManager connects the second user to an echo port through the Go API, and
// then partitions that user from the servers.
func dialWithoutManager(t *testing.T, c *harness.Cluster, port string) net.Conn {
	t.Helper()
	ctx, partition := context.WithTimeout(t.Context(), waitTimeout)
	defer partition()
	user := client.Context{Name: "test", Servers: c.Dev.Addresses, Credentials: c.CredentialsDir(provision.ClientsDir, harness.OtherClientContext)}
	pool, err := client.Dial(ctx, user, client.Options{Dialer: partitionDialer{ctx, c.DirectAddr}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(pool.Close)
	forward, err := pool.OpenPod(ctx, client.PodOptions{
		Namespace: harness.Namespace, Workload: harness.Workload, Ports: []string{port}, Route: client.RouteDirect,
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(forward.Close)
	conn, err := forward.DialPort(ctx, port)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(waitTimeout))
	if _, err := conn.Write([]byte("a")); err != nil {
		t.Fatal(err)
	}
	if _, err := io.ReadFull(conn, make([]byte, 1)); err != nil {
		t.Fatal(err)
	}
	return conn
}
