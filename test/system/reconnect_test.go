//go:build e2e

package system

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"golang.org/x/time/rate"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// startPooledApp starts servePooledApp in the pod. It returns an open connection to its HTTP port, and the way to the other.
func startPooledApp(t *testing.T, c *harness.Cluster) (web *reusingCaller, rpc *harness.Downstream) {
	harness.Launch(t, harness.Command{Name: "app", Path: "/usr/bin/env", Args: []string{pooledAppEnv + "=1", os.Args[0]}, Net: c.Pod})
	web = newReusingCaller(t, harness.NewDownstream(c.DownstreamNS, netip.AddrPortFrom(c.V4.Addr().Addr(), pooledHTTPPort)))
	wait.For(t, waitTimeout, "the application answers", func() error { return web.get("X-Dev: ok", harness.App) })
	return web, harness.NewDownstream(c.DownstreamNS, netip.AddrPortFrom(c.V4.Addr().Addr(), pooledGRPCPort))
}

// A rigidCaller has one HTTP/2 connection, and no retry. It notices a GOAWAY at its next call.
type rigidCaller struct {
	net.Conn
	h2 *http.ClientConn
}

func openRigid(t *testing.T, to *harness.Downstream) *rigidCaller {
	conn, err := to.Dial(t.Context())
	requireNoError(t, err)
	t.Cleanup(func() { conn.Close() })
	transport := &http.Transport{
		Protocols: new(http.Protocols), DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil },
	}
	transport.Protocols.SetUnencryptedHTTP2(true)
	h2, err := transport.NewClientConn(t.Context(), "http", "app:80")
	requireNoError(t, err)
	c := &rigidCaller{conn, h2}
	requireNoError(t, c.call())
	return c
}

func (c *rigidCaller) call() error {
	const emptyMessage = "\x00\x00\x00\x00\x00"
	req, _ := http.NewRequest(http.MethodPost, "http://app/grpc.health.v1.Health/Check", strings.NewReader(emptyMessage))
	req.Header.Set("Content-Type", "application/grpc")
	resp, err := c.h2.RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	_, err = io.Copy(io.Discard, resp.Body)
	return err
}

// awaitGoAway calls until the caller has been asked to reconnect.
func (c *rigidCaller) awaitGoAway(t *testing.T) {
	t.Helper()
	wait.Until(t, "the caller is asked to reconnect", func() bool { return c.call() != nil })
}

// keepBusy repeats call, which must not fail, until stop is called. stop waits for some further calls.
func keepBusy(t *testing.T, call func() error) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var calls atomic.Int64
	var running sync.WaitGroup
	running.Go(func() {
		for limiter := rate.NewLimiter(200, 1); limiter.Wait(ctx) == nil; calls.Add(1) {
			if err := call(); err != nil && ctx.Err() == nil {
				t.Errorf("a stranger's request has failed: %v", err)
				return
			}
		}
	})
	t.Cleanup(running.Wait)
	return func() {
		awaitAtLeast(t, "a stranger's requests", &calls, calls.Load()+50)
		cancel()
		running.Wait()
	}
}

// A podCapture receives the packets of all interfaces of a pod.
type podCapture struct{ fd int }

func startPodCapture(t *testing.T, c *harness.Cluster) podCapture {
	var p podCapture
	const allProtocols = unix.ETH_P_ALL << 8 // in network order
	requireNoError(t, c.Pod.NS.Do(func() (err error) {
		p.fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, allProtocols)
		return err
	}))
	t.Cleanup(func() { _ = unix.Close(p.fd) })
	requireNoError(t, unix.SetsockoptInt(p.fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 256<<20))
	return p
}

// listForeign describes the TCP and UDP packets so far that the callers and the application have not sent, and
// counts the others. The node's packets are on another connection or the loopback device, or have its GOAWAY.
func (p podCapture) listForeign(t *testing.T, callers ...net.Conn) (foreign []string, others int) {
	const loopback = 1
	isCaller := map[uint16]bool{}
	for _, conn := range callers {
		isCaller[uint16(conn.LocalAddr().(*net.TCPAddr).Port)] = true
	}
	for buf := make([]byte, 1<<16); ; {
		n, from, err := unix.Recvfrom(p.fd, buf, 0)
		if errors.Is(err, unix.EAGAIN) {
			break
		}
		requireNoError(t, err)
		link := from.(*unix.SockaddrLinklayer)
		protocol, segment := cutIPHeader(link.Protocol, buf[:n])
		if protocol != unix.IPPROTO_TCP && protocol != unix.IPPROTO_UDP {
			continue
		}
		source, destination := binary.BigEndian.Uint16(segment), binary.BigEndian.Uint16(segment[2:])
		if link.Ifindex == loopback || (!isCaller[source] && !isCaller[destination]) || bytes.Contains(segment, []byte("trivet")) {
			foreign = append(foreign, fmt.Sprintf("%d > %d: %q", source, destination, segment))
		} else {
			others++
		}
	}
	if stats, err := unix.GetsockoptTpacketStats(p.fd, unix.SOL_PACKET, unix.PACKET_STATISTICS); err != nil || stats.Drops > 0 {
		t.Fatalf("the capture is incomplete: %+v, %v", stats, err)
	}
	return foreign, others
}

// cutIPHeader returns the protocol and the payload of a packet, or 0 if it is not IP. etherType is in network order.
func cutIPHeader(etherType uint16, packet []byte) (protocol byte, payload []byte) {
	switch etherType<<8 | etherType>>8 {
	case unix.ETH_P_IP:
		return packet[9], packet[4*(packet[0]&0xf):]
	case unix.ETH_P_IPV6:
		return packet[6], packet[40:]
	}
	return 0, nil
}

// P21. The catch with --reconnect is the control, which shows that the capture would see the node's packet.
func TestCatchSendsNothing(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	plain, rpc := startPooledApp(t, c)
	busy, idle := openRigid(t, rpc), openRigid(t, rpc)
	get := func() error { return plain.get("X-Dev: ok", harness.App) }
	packets := startPodCapture(t, c)
	from := regexp.QuoteMeta(busy.LocalAddr().(*net.TCPAddr).IP.String())
	both := []string{"-p", fmt.Sprint(pooledHTTPPort), "--status", "418"}

	p := startCatch(t, c, pooledGRPCPort, both...)
	p.await(t, fmt.Sprintf(`port %d of pod \S+ has 2 idle older connections from %s`, pooledGRPCPort, from))
	stopRPC, stopWeb := keepBusy(t, busy.call), keepBusy(t, get)
	p.await(t, fmt.Sprintf(`missed on 1 older HTTP/2 connection from %s\n.*run: trivet catch %s -p %d %s --reconnect\n`,
		from, harness.Workload, pooledGRPCPort, strings.Join(both, " ")))
	stopRPC()
	stopWeb()
	requireNoError(t, p.Stop())
	if foreign, others := packets.listForeign(t, busy, idle, plain.conn); len(foreign) > 0 || others < 200 {
		t.Errorf("beside %d packets of the callers and the application, the pod has had:\n%s", others, strings.Join(foreign, "\n"))
	}

	file := filepath.Join(c.Dir, "trivet.yaml")
	requireNoError(t, os.WriteFile(file, []byte("reconnect: true\n"), 0o600))
	p = startCatch(t, c, pooledGRPCPort, "--status", "OK", "--project", file, "--trust")
	busy.awaitGoAway(t)
	if foreign, _ := packets.listForeign(t, busy, idle, plain.conn); len(foreign) == 0 {
		t.Error("the capture lacks the GOAWAY")
	}
	openRigid(t, rpc)
	p.wantExit(t, 0, "Health/Check: OK")
}

// TestOnlyReconnectAsksCallers has a colleague whose intercept keeps the port while those with --reconnect come and go.
func TestOnlyReconnectAsksCallers(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	_, rpc := startPooledApp(t, c)
	first, second := openRigid(t, rpc), openRigid(t, rpc)
	localPort, _ := serveName(t, harness.Local)
	start := func(name string, args ...string) *harness.Intercept {
		return startActive(t, c, harness.InterceptOptions{
			Name: name, LocalPort: localPort, Port: fmt.Sprint(pooledGRPCPort), Args: append(args, "--header", "x-dev="+name),
		})
	}
	stop := keepBusy(t, first.call)
	ann := start("ann")
	awaitEventText(t, ann, "warning", "1 older HTTP/2 connection from "+first.LocalAddr().(*net.TCPAddr).IP.String())
	awaitEventText(t, ann, "warning", "stop this command and run: trivet intercept")
	stop()
	detached := c.MustRun(t, "intercept", harness.Workload, "--name", "dora", "-H", "x-dev=dora",
		"-p", fmt.Sprint(localPort, ":", pooledGRPCPort), "--detach")
	c.MustRun(t, "stop", "dora")
	wantContains(t, "summary", detached.Out, "1 older connection from ")
	wantContains(t, "summary", detached.Out, " --detach --reconnect\n")
	t.Log(detached.Out)

	bob := start("bob", "--reconnect")
	first.awaitGoAway(t)
	bob.Interrupt(t)
	// The node has applied Bob's end before it approves a later intercept.
	start("carol")
	keepBusy(t, second.call)()

	// The node itself has the socket of this connection.
	routed := openRigid(t, rpc)
	startCatch(t, c, pooledGRPCPort, "--status", "418", "--reconnect")
	routed.awaitGoAway(t)
}

// TestCatchEndsPipelinedConnection has a caller that always has two requests in flight, which a catch cannot pair.
func TestCatchEndsPipelinedConnection(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	web, _ := startPooledApp(t, c)
	conn := openConn(t, web.from)
	const request = "POST /slow HTTP/1.1\r\nHost: shop\r\nConnection: keep-alive\r\nContent-Length: 4\r\n\r\nitem"
	requireNoError(t, conn.SetDeadline(time.Now().Add(waitTimeout)))
	_, _ = io.WriteString(conn, request)
	ended := make(chan error, 1)
	go func() {
		for in := bufio.NewReader(conn); ; {
			_, _ = io.WriteString(conn, request)
			resp, err := http.ReadResponse(in, nil)
			if err != nil {
				ended <- err
				return
			}
			if body, err := io.ReadAll(resp.Body); string(body) != "item" {
				ended <- fmt.Errorf("the response is %q: %w", body, err)
				return
			} else if resp.Close {
				ended <- nil
				return
			}
		}
	}()
	startCatch(t, c, pooledHTTPPort, "--status", "418", "--reconnect")
	requireNoError(t, <-ended)
}

// TestTakeoverOnPrivilegedPort runs the node with the capabilities of the chart, and then without the one for such ports.
func TestTakeoverOnPrivilegedPort(t *testing.T) {
	needs.Programs(t, "setpriv")
	harness.Require(t, harness.NGINX)
	t.Parallel()
	chart, err := os.ReadFile("../../deploy/helm/trivet/templates/node.yaml")
	requireNoError(t, err)
	capabilities := "-all"
	// These precede the first condition.
	_, always, _ := strings.Cut(string(chart), "add:\n")
	always, _, _ = strings.Cut(always, "{{")
	for _, match := range regexp.MustCompile(`(?m)^ +- ([A-Z_]+)`).FindAllStringSubmatch(always, -1) {
		capabilities += ",+" + strings.ToLower(match[1])
	}
	for want, set := range map[string]string{harness.Local: capabilities, harness.App: capabilities + ",-net_bind_service"} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			c := harness.StartServers(t)
			c.NodeBinary = filepath.Join(c.Dir, "confined")
			const script = "#!/bin/sh\nexec setpriv --bounding-set %s --inh-caps -all %s \"$@\"\n"
			writeExecutable(t, c.NodeBinary, fmt.Appendf(nil, script, set, harness.Binary(t)))
			c.StartAppAndNode(t)
			const port = 81
			harness.StartNginx(t, c.Pod, t.TempDir(), harness.App, netip.AddrPortFrom(netip.IPv4Unspecified(), port))
			conn := openConn(t, harness.NewDownstream(c.DownstreamNS, netip.AddrPortFrom(c.V4.Addr().Addr(), port)))
			wantConnBackend(t, conn, harness.App)
			i := startActive(t, c, harness.InterceptOptions{Name: "low", LocalPort: harness.StartLocal(t).Port, Port: fmt.Sprint(port)})
			awaitConnBackend(t, conn, want)
			if want == harness.App {
				wait.Until(t, "a warning names the capability", func() bool {
					wantConnBackend(t, conn, want)
					return strings.Contains(fmt.Sprint(i.Events("warning", 0)), "NET_BIND_SERVICE")
				})
			}
		})
	}
}
