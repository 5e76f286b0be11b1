//go:build e2e

package agent

import (
	"io"
	"net"
	"net/netip"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"

	"trivet/internal/limit"
	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockdiag"
	"trivet/node/traffic/steal"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
)

// Results of probedPod.fetch.
const (
	answered    = "container replaced"
	curlFailed  = "exit status"
	connRefused = "exit status 7"
)

func httpProbe(port int32, path string) []*nodev1.Probe {
	return []*nodev1.Probe{{Kind: nodev1.Probe_KIND_HTTP, Purpose: "liveness", Port: port, Path: path}}
}

func TestKubeletReachesApplication(t *testing.T) {
	p := newProbedPod(t, probedOptions{app: httpProbe(8080, "/")})
	p.activate(native)
	for _, url := range []string{"POD:8080/", "POD6:8080/"} {
		before := p.countStolen()
		p.expect("app", p.kubelet, url, "-A", "custom")
		if p.countStolen() != before {
			t.Errorf("the probe of %s depended on the traffic process", url)
		}
		p.expect("laptop", p.curl, url, "-A", "kube-probe/1.34")
	}
	p.expect("laptop", p.exec, "localhost:8080/") // the pod has no exec probe
	impostor := []string{"--net=" + p.node.Path, "unshare", "--pid", "--fork", aliasProgram(t, "curl", "kubelet")}
	p.expect("laptop", impostor, "POD:8080/")
	p.expect("app", append(p.exec[:4:4], aliasProgram(t, "curl", "pilot-agent")), "POD:8080/")

	// Connection tracking also changes a source port that masqueraded traffic has used.
	const snat = "add table ip t; add chain ip t c { type nat hook postrouting priority 100; }; add rule ip t c masquerade fully-random"
	if out, err := exec.Command("nsenter", "--net="+p.node.Path, findProgram(t, "nft"), snat).CombinedOutput(); err != nil {
		t.Fatalf("nft: %v\n%s", err, out)
	}
	p.expect("app", p.kubelet, "POD:8080/")
	p.expect("laptop", p.curl, "POD:8080/")

	stopProcess(p.app)
	p.expect(curlFailed, p.kubelet, "POD:8080/")
	p.expect(connRefused, p.kubelet, "POD6:8080/") // so a TCP probe fails too
}

func TestExecProbeReachesApplication(t *testing.T) {
	p := newProbedPod(t, probedOptions{sidecar: execProbe()})
	p.activate(native)
	for _, url := range []string{"127.0.0.1:8080/", "[::1]:8080/", "[::ffff:127.0.0.1]:8080/", "POD:8080/", "POD6:8080/"} {
		p.expect("app", p.exec, url)
	}
	p.expect("laptop", p.curl, "POD:8000/")
	p.expect("laptop", []string{"--net=" + p.net.Path, "curl"}, "localhost:8080/") // kubectl port-forward
	p.expect("app", p.exec, "127.0.0.1:8000/rewritten")
	p.awaitWarning("coincide with an exec probe")
}

func TestUnrecognizableExecProbe(t *testing.T) {
	p := newProbedPod(t, probedOptions{sidecar: execProbe(), hostPID: true})
	p.activate(native)
	p.awaitWarning("connections from inside the pod are not intercepted")
	p.expect("app", p.exec, "localhost:8080/")
	p.expect("app", p.curl, "POD:8000/")
	p.expect("laptop", p.curl, "POD:8080/")
}

func TestForwardedProbeReachesApplication(t *testing.T) {
	o := probedOptions{app: httpProbe(8000, "/"), sidecar: httpProbe(8000, "anonymous?full=1")}
	o.app[0].Headers = map[string]string{"user-agent": "checker (1)"}
	p := newProbedPod(t, o)
	p.activate(native)
	for _, path := range []string{"/", "/v6", "/address", "/mesh", "/rewritten", "/pooled", "/pooled"} {
		p.expect("laptop", p.curl, "POD:8000"+path)
		p.expect("app", p.kubelet, "POD:8000"+path)
	}
	p.expect("app", p.kubelet, "POD:8000/rewritten", "-A", "checker (1)")
	p.expect("app", p.kubelet, "POD:8000/anonymous?full=1")
	p.awaitWarning("requests for /anonymous are not intercepted")
	p.expect("laptop", p.curl, "POD:8000/anonymous", "-d", "body")
	p.expect("laptop", p.curl, "POD:8080/anonymous")

	// nginx stops using the servers of a group after they have reset a connection.
	p.laptop.Close()
	p.expect(curlFailed, p.curl, "POD:8000/both")
	p.expect("app", p.kubelet, "POD:8000/both")
}

func TestPodWithoutProbesIsNotParsed(t *testing.T) {
	p := newProbedPod(t, probedOptions{})
	p.activate(native)
	p.expect("laptop", p.kubelet, "POD:8000/")
	if n := p.metric("trivet_node_http_requests_total", "none"); n != 0 {
		t.Errorf("parsed %v requests without any probe, want 0", n)
	}
}

// newExhaustedMonitor returns the monitor of a node that never has a descriptor to spare.
func newExhaustedMonitor() *limit.Monitor {
	_, monitor := newLoad(limit.Usage{Descriptors: 1})
	return monitor
}

func TestOverloadedPodIsBypassedInKernel(t *testing.T) {
	p := newProbedPod(t, probedOptions{app: httpProbe(8080, "/"), monitor: newExhaustedMonitor()})
	p.activate(native)
	p.awaitWarning("nearly out of file descriptors")
	for _, url := range []string{"POD:8080/", "POD:8000/"} {
		p.expect("app", p.curl, url)
		p.expect("app", p.kubelet, url)
	}
}

// A paused application cannot take over, so the node must find the probes among the rest.
func TestProbesPassConnectionLimit(t *testing.T) {
	o := probedOptions{app: httpProbe(8080, "/"), monitor: newExhaustedMonitor(), replace: new(fakePauser).replace}
	p := newProbedPod(t, o)
	p.activate(native, withReplace)
	p.expect(curlFailed, p.curl, "POD:8080/")
	p.expect(curlFailed, p.curl, "POD:8000/")
	p.expect(answered, p.kubelet, "POD:8080/")
	p.expect(answered, p.kubelet, "POD:8000/")
	wait.Until(t, "a report of both dropped connections", func() bool { return p.client.missed.Load() == 2 })
}

func TestTLSFromMeshIsIntercepted(t *testing.T) {
	p := newProbedPod(t, probedOptions{sidecar: httpProbe(8000, "/app-health/app/readyz")})
	p.activate(native)
	// The two servers differ in how they reject a TLS handshake.
	for source, wantNginx := range map[string]bool{"127.0.0.6": false, "127.0.0.1": true} {
		var conn net.Conn
		if err := p.net.NS.Do(func() (err error) {
			conn, err = net.DialTCP("tcp", &net.TCPAddr{IP: net.ParseIP(source)}, net.TCPAddrFromAddrPort(netip.AddrPortFrom(p.end.V4, 8080)))
			return err
		}); err != nil {
			t.Fatal(err)
		}
		_, _ = io.WriteString(conn, "\x16\x03\x01 hello\r\n\r\n")
		got, _ := io.ReadAll(conn)
		conn.Close()
		if len(got) == 0 || strings.Contains(string(got), "nginx") != wantNginx {
			t.Errorf("connection from %s got %.60q; want it from the application: %v", source, got, wantNginx)
		}
	}
}

func TestPooledConnectionOfSidecarIsMoved(t *testing.T) {
	p := newProbedPod(t, probedOptions{})
	p.expect("app", p.curl, "POD:8000/pooled")
	p.activate(native)
	isMoved := func() bool { return p.fetch(p.curl, "POD:8000/pooled") == "laptop" }
	wait.Until(t, "the sidecar's connection is moved", isMoved)
}

func TestConnectionThatTheNodeSplicesIsMoved(t *testing.T) {
	p := newProbedPod(t, probedOptions{})
	p.activate(native, func(i *nodev1.Intercept) { i.Wiretap = true })
	p.expect("app", p.curl, "POD:8000/pooled")
	p.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "two", "echo", native))
	isMoved := func() bool { return p.fetch(p.curl, "POD:8000/pooled") == "laptop" }
	wait.Until(t, "the sidecar's connection is moved", isMoved)
}

func TestNodeAnswersProbesOfReplacedContainer(t *testing.T) {
	o := probedOptions{app: httpProbe(8443, "/"), sidecar: httpProbe(8000, "/admin"), replace: new(fakePauser).replace}
	p := newProbedPod(t, o)
	p.expect("app", p.kubelet, "POD:8000/pooled")
	p.activate(native, withReplace)
	for _, url := range []string{"POD:8080/", "https://POD6:8443/", "POD:8000/pooled", "POD:8000/admin"} {
		p.expect(answered, p.kubelet, url)
	}
	p.expect("sidecar", p.kubelet, "POD:8000/own")
	p.expect("laptop", p.curl, "POD:8000/pooled")
	p.expect(curlFailed, p.curl, "POD:8443/")

	p.client.setOffline(true)
	p.awaitArmed(0)
	p.expect("app", p.kubelet, "POD:8000/pooled")
	p.expect(connRefused, p.kubelet, "POD:8443/")
}

func TestProbesQueuedDuringHandover(t *testing.T) {
	activated := make(chan struct{})
	intercept := fakemanager.NewIntercept("client-1", "one", "echo", native, withReplace)
	intercept.State = active
	p := newProbedPod(t, probedOptions{
		app: append(httpProbe(8080, "/"), httpProbe(8443, "/")...), replace: new(fakePauser).replace,
		activated: activated, intercepts: []*nodev1.Intercept{intercept},
	})
	<-p.agent.Synced()
	for _, port := range []uint16{8080, 8443} { // as the previous process leaves them
		if err := arm(p.pod, p.backend, steal.AnyAddress(port)[0]); err != nil {
			t.Fatal(err)
		}
	}
	var callers sync.WaitGroup
	defer callers.Wait()
	callers.Go(func() { p.expect(answered, p.kubelet, "POD:8080/") })
	callers.Go(func() { p.expect(answered, p.kubelet, "https://POD:8443/") })
	callers.Go(func() { p.expect("laptop", p.curl, "POD:8080/") })
	wait.Until(t, "all connections are queued", func() bool { return p.countStolen() >= 3 })
	close(activated)
}

func TestReplaceFindsContainerOfUndeclaredPort(t *testing.T) {
	pauser := new(fakePauser)
	p := newProbedPod(t, probedOptions{replace: pauser.replace})
	p.activate(native, withReplace, func(i *nodev1.Intercept) { i.Container, i.DefaultContainer, i.Port = "", "sidecar", 7000 })
	p.awaitWarning("neither declares the port nor listens")
	p.activate(native, withReplace, func(i *nodev1.Intercept) { i.Container, i.DefaultContainer, i.Port = "", "sidecar", 8081 })
	wait.Until(t, "the pause request", pauser.requested("uid-0: app"))
}

// The sidecar's pooled connection to the application stands for one to a broker.
func TestReplaceResetsOnlyTheContainersOutboundConnections(t *testing.T) {
	// With hostPID, nginx has no workers, which only a cgroup would tie to their container.
	p := newProbedPod(t, probedOptions{replace: new(fakePauser).replace, hostPID: true})
	p.expect("app", p.curl, "POD:8000/pooled")
	// The node makes the connections of a local command.
	ours, err := netns.Dial(t.Context(), p.net.NS, "tcp", "127.0.0.1:8080", nil)
	if err != nil {
		t.Fatal(err)
	}
	defer ours.Close()
	countOutbound := func() (n int) {
		conns, err := sockdiag.Connected(p.net.NS)
		if err != nil {
			t.Fatal(err)
		}
		return len(slices.DeleteFunc(conns, func(s sockdiag.Socket) bool { return s.Remote.Port() != 8080 }))
	}
	before := countOutbound()
	p.activate(native, withReplace, withoutPort, func(i *nodev1.Intercept) { i.Container = "sidecar" })
	if after := countOutbound(); before != 2 || after != 1 {
		t.Errorf("%d outbound connections before the pause and %d after, want 2 and 1", before, after)
	}
	if _, err := ours.Write([]byte("GET")); err != nil {
		t.Errorf("the node's own connection was reset: %v", err)
	}
}
