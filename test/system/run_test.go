//go:build e2e

package system

import (
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/dev/launch"
	"trivet/internal/config/settings"
	"trivet/internal/output/render"
	"trivet/internal/sys/netns"
	"trivet/test/kit/harness"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/netsim"
	"trivet/test/kit/wait"
)

// TestRun covers "trivet run" and "trivet connect" without Kubernetes.
func TestRun(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	c.CLIEnv = []string{"http_proxy=", "HTTP_PROXY="}
	// Only the sample's pod can reach this workload of another namespace.
	db := netnstest.New(t)
	_, end := netnstest.Connect(t, c.Pod, db)
	harness.StartNginx(t, db, t.TempDir(), harness.App, netip.AddrPortFrom(end.V4, 80)).WriteFile(t, "name", []byte("db"))
	c.AddNode(t, "node-2", fmt.Appendf(nil, "workloads: [{namespace: data, name: db, kind: Deployment, "+
		"pods: [{name: db-0, netns: %s, ip: %s, containers: [{name: db}]}]}]", db.Path, end.V4))
	wait.Until(t, "the workload is listed", func() bool { return strings.Contains(c.MustRun(t, "list", "-A").Out, "data") })
	c.Nginx.WriteFile(t, "name", []byte("web"))
	ln, err := launch.Listen(openNetwork(t, db), end.V4.String())
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	sink := fmt.Sprint("/dev/tcp/db.data/", ln.Addr().(*net.TCPAddr).Port)

	args := func(script string, flags []string) []string {
		return slices.Concat([]string{"run", harness.Workload, "--via", "relay", "-v"}, flags, []string{"--", "bash", "-c", script})
	}
	start := func(t *testing.T, script string, flags ...string) *backgroundCLI {
		return startCLI(t, "run", c.Env(harness.ClientContext), args(script, flags)...)
	}
	expect := func(t *testing.T, script string, want harness.Result, flags ...string) {
		t.Helper()
		r := c.Trivet(t, harness.ClientContext, args(script, flags)...)
		if r.Code != want.Code || r.Out != want.Out || !strings.Contains(r.Err, want.Err) {
			t.Errorf("%s: got %+v, want %+v", script, r, want)
		}
	}
	const fetch = "curl -fsS web:8080/name db.data/name"

	t.Run("outbound", func(t *testing.T) {
		expect(t, fetch+"; exit 42", harness.Result{Code: 42, Out: "webdb"})
		expect(t, fetch, harness.Result{Out: "webdb"}, "--network", "proxy")
		// The laptop's proxy knows nothing of the cluster.
		env := append(c.Env(harness.ClientContext), "http_proxy=http://127.0.0.1:1", "no_proxy=", "NO_PROXY=")
		behindProxy := startCLI(t, "run", env, args(fetch, nil)...)
		behindProxy.wantExit(t, 0, "webdb")
		if text := behindProxy.Stderr(); strings.Contains(text, "http_proxy") {
			t.Errorf("run warns about the proxy:\n%s", text)
		}
		big := make([]byte, 16<<20)
		_, _ = rand.Read(big)
		c.Nginx.WriteFile(t, "big", big)
		expect(t, "curl -fsS web:8080/big | sha256sum", harness.Result{Out: fmt.Sprintf("%x  -\n", sha256.Sum256(big))})
		expect(t, "curl -s db.data:1", harness.Result{Code: 7, Err: "cannot reach db.data:1"})
	})
	t.Run("UDP", func(t *testing.T) {
		expect(t, fmt.Sprintf("exec 3<>/dev/udp/web/%d; printf x >&3; head -c1 <&3", startPodUDPEcho(t, c)), harness.Result{Out: "x"})
	})
	t.Run("drain", func(t *testing.T) {
		p := start(t, "head -c 20000000 /dev/zero >"+sink)
		conn, err := ln.Accept()
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		head, _ := io.CopyN(io.Discard, conn, 18e6)
		p.await(t, "exited")
		if rest, err := io.Copy(io.Discard, conn); head+rest != 20e6 || err != nil {
			t.Errorf("received %d bytes, %v; want all", head+rest, err)
		}
		p.wantExit(t, 0, "")
	})
	t.Run("inbound", func(t *testing.T) {
		// The command exits with much of its response still on the way.
		const server = `import socket; c, _ = socket.create_server(("127.0.0.1", 80)).accept(); c.sendall(bytes(20000000))`
		p := start(t, "echo ready; exec /usr/bin/python3 -c '"+server+"'", "-p", "80:"+harness.PortName, "--all")
		p.await(t, "ready\n")
		conn, err := c.V4.Dial(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		head, _ := io.CopyN(io.Discard, conn.Conn, 18e6)
		p.await(t, "exited")
		if rest, err := io.Copy(io.Discard, conn.Conn); head+rest != 20e6 || err != nil {
			t.Errorf("received %d bytes, %v; want all", head+rest, err)
		}
		_ = conn.Close()
		p.wantExit(t, 0, "")
	})
	t.Run("command does not listen", func(t *testing.T) {
		p := start(t, "curl -s web:8080; exec sleep 1000", "-p", "80:"+harness.PortName, "--all")
		p.await(t, "the command is not listening on port 80")
		_ = p.Signal(syscall.SIGTERM)
		p.wantExit(t, 128+int(syscall.SIGTERM), "")
	})
	t.Run("killed", func(t *testing.T) {
		p, pid := start(t, "setsid sleep 1000 & echo child $! .; wait"), 0
		_, _ = fmt.Sscan(p.await(t, `child (\d+) `)[1], &pid)
		_ = p.Signal(syscall.SIGKILL)
		wait.Until(t, "the grandchild has ended", func() bool { return syscall.Kill(pid, 0) != nil })
	})
	t.Run("connect", func(t *testing.T) {
		p := startCLI(t, "connect", c.Env(harness.ClientContext), "connect", "--port", "0")
		address := p.await(t, `listening on (\S+) `)[1]
		for _, proxy := range []string{"-x socks5h://", "-x http://", "--proxytunnel -x http://"} {
			if out, err := exec.Command("sh", "-c", fetch+" --noproxy '' "+proxy+address).CombinedOutput(); string(out) != "webdb" {
				t.Errorf("%s: %q, %v", proxy, out, err)
			}
		}
	})
	t.Run("network configuration changes", func(t *testing.T) {
		p := start(t, "exec 3<"+sink+" && echo ready && cat <&3")
		p.await(t, "ready\n")
		c.MustRun(t, "admin", "set", settings.KeyClusterInfo, "noOutbound: true")
		p.wantExit(t, 1, "revoked")
		c.MustRun(t, "admin", "set", settings.KeyClusterInfo, "noOutbound: false")
		wait.Until(t, "connections work again", func() bool { return c.Trivet(t, harness.ClientContext, args("exec 3<"+sink, nil)...).Code == 0 })
	})
	t.Run("revocation", func(t *testing.T) {
		p := start(t, "exec 3<"+sink+" && echo ready && cat <&3")
		p.await(t, "ready\n")
		c.MustRun(t, "admin", "policy", "set", "dev", "--namespaces", harness.Namespace, "--allow", "connect")
		p.wantExit(t, 1, "revoked")
		expect(t, "curl -s web:8080/name db.data.svc", harness.Result{Code: 6, Out: "web", Err: "db.data.svc was not found"})
		expect(t, "curl -s "+end.V4.String(), harness.Result{Code: 7, Err: "are not allowed"})
		expect(t, "curl -s 203.0.113.1", harness.Result{Code: 7, Err: "podEgress"}, "--also-proxy", "203.0.113.0/24")
		expect(t, "curl -s db.data.svc", harness.Result{Code: 6, Err: "--namespaces data --allow connect"})
		c.MustRun(t, "admin", "policy", "set", "dev", "--allow", "env")
		expect(t, "echo started", harness.Result{Code: render.ExitDenied, Err: `does not allow "connect"`})
		if audit := c.AuditLog(t); !strings.Contains(audit, "data/db") || !strings.Contains(audit, "OUTBOUND_NOT_ALLOWED") {
			t.Errorf("connections are missing from the audit log:\n%s", audit)
		}
	})
}

// TestRunReachesPodEgress follows the hint for a private address that only the pod reaches.
func TestRunReachesPodEgress(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	c.CLIEnv = []string{"http_proxy=", "HTTP_PROXY="}
	c.MustRun(t, "admin", "policy", "set", "dev", "--namespaces", harness.Namespace, "--allow", "connect,env,files")
	const database = "10.231.7.5"
	c.Pod.AddAddress(t, "lo", netip.MustParsePrefix(database+"/32"))
	ln, err := launch.Listen(openNetwork(t, c.Pod), database)
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	go func() {
		_ = http.Serve(ln, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "database") }))
	}()
	gateway, err := net.Listen("tcp", isolateCLI(t, c).String())
	if err != nil {
		t.Fatal(err)
	}
	defer netsim.NewLink(gateway, func() (net.Conn, error) { return net.Dial("tcp", c.Dev.Addresses[0]) }).Close()
	fetch := func() harness.Result {
		return c.Trivet(t, harness.ClientContext, "run", harness.Workload, "--server", gateway.Addr().String(), "--", "curl", "-s", ln.Addr().String())
	}
	r := fetch()
	fix := regexp.MustCompile(`trivet (admin set \S+ ` + database + `/32)`).FindStringSubmatch(r.Err)
	if r.Code != 7 || fix == nil {
		t.Fatalf("got %+v, want a refusal and its fix", r)
	}
	c.MustRun(t, append(strings.Fields(fix[1]), "--server", gateway.Addr().String())...)
	wait.Until(t, "the database is reached", func() bool { return fetch().Out == "database" })
}

// A connection from a deleted pod gets no more packets, so nothing else would end it.
func TestConnectionsEndWithTheirPod(t *testing.T) {
	t.Parallel()
	c, pod := harness.StartServers(t), netnstest.New(t)
	_, end := netnstest.Connect(t, netnstest.New(t), pod)
	node := c.AddNode(t, "node-2", fmt.Appendf(nil, "workloads: [{namespace: %s, name: db, pods: [{name: db-0, netns: %s, ip: %s, containers: [{name: db}]}]}]",
		harness.Namespace, pod.Path, end.V4))
	wait.Until(t, "the workload is listed", func() bool { return strings.Contains(c.MustRun(t, "list", "-A").Out, "db") })
	ln, err := launch.Listen(openNetwork(t, pod), end.V4.String())
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	script := fmt.Sprintf("exec 3</dev/tcp/db/%d && echo ready && cat <&3", ln.Addr().(*net.TCPAddr).Port)
	p := startCLI(t, "run", c.Env(harness.ClientContext), "run", "db", "--", "bash", "-c", script)
	p.await(t, "ready\n")
	if err := errors.Join(os.WriteFile(c.Dev.Path("node-2-workloads.yaml"), []byte("workloads: []"), 0o600), node.Signal(syscall.SIGHUP)); err != nil {
		t.Fatal(err)
	}
	p.wantExit(t, 1, "reset")
}

// TestRunRoundTrips counts the sequential round trips of a command with three volumes.
func TestRunRoundTrips(t *testing.T) {
	t.Parallel()
	// On Kubernetes, a port-forward takes two more than the TCP handshake.
	const want = 9
	c, dir, mount := harness.Start(t), t.TempDir(), t.TempDir()
	for _, name := range []string{"config", "secret", "token"} {
		if err := errors.Join(os.MkdirAll(dir+"/"+name+"/sub", 0o755), os.WriteFile(dir+"/"+name+"/sub/key", []byte(name), 0o644)); err != nil {
			t.Fatal(err)
		}
	}
	c.AddNode(t, "node-2", fmt.Appendf(nil, `workloads: [{namespace: %s, name: files, pods: [{name: files-0, ip: 127.0.0.1, containers: [
  {name: app, pid: %d, volumes: [%[3]s/config, %[3]s/secret, %[3]s/token]}]}]}]`, harness.Namespace, os.Getpid(), dir))
	wait.Until(t, "the workload is listed", func() bool { return strings.Contains(c.MustRun(t, "list", "-A").Out, "files") })
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	link := netsim.NewLink(ln, func() (net.Conn, error) { return net.Dial("tcp", c.Dev.Addresses[0]) })
	defer link.Close()
	// A server on localhost is also asked whether the workload has ports there, which a distant one is not.
	// This address leads to the same listener.
	distant := fmt.Sprint("0.0.0.0:", ln.Addr().(*net.TCPAddr).Port)
	// A busy machine can only add to the count, and adds less to that of a slower link.
	var counts []int
	for _, ms := range []time.Duration{100, 100, 200, 200, 400, 400, 600, 600} {
		link.Reset(ms * time.Millisecond)
		r := c.MustRun(t, "run", "files", "--server", distant, "--via", "relay", "--mount", mount,
			"--", "sh", "-c", `cat "$0"/*/sub/key`, mount+dir)
		if r.Out != "configsecrettoken" {
			t.Fatalf("got %+v, want the content of the volumes", r)
		}
		if counts = append(counts, link.RoundTrips()); slices.Min(counts) <= want {
			break
		}
	}
	// Far fewer would mean that a connection has bypassed the link.
	if best := slices.Min(counts); best > want || best < want-2 {
		t.Errorf("round trips = %v, want a minimum of about %d, and no more", counts, want)
	}
}

func openNetwork(t *testing.T, ns *netnstest.Namespace) *netns.Handle {
	h, err := netns.Open(ns.Path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = h.Close() })
	return h
}

func startPodUDPEcho(t *testing.T, c *harness.Cluster) (port int) {
	var pc net.PacketConn
	if err := openNetwork(t, c.Pod).Do(func() (err error) { pc, err = net.ListenPacket("udp", ":0"); return err }); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = pc.Close() })
	go func() {
		buf := make([]byte, 1)
		for _, from, err := pc.ReadFrom(buf); err == nil; _, from, err = pc.ReadFrom(buf) {
			_, _ = pc.WriteTo(buf, from)
		}
	}()
	return pc.LocalAddr().(*net.UDPAddr).Port
}
