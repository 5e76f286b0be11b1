//go:build e2e

package system

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockutil"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

func listenInPod(t *testing.T, c *harness.Cluster, port uint16) (*net.TCPListener, *harness.Downstream) {
	addr := netip.AddrPortFrom(c.V4.Addr().Addr(), port)
	ln, err := netns.Listen(t.Context(), c.Pod.NS, "tcp", addr.String())
	requireNoError(t, err)
	t.Cleanup(func() { ln.Close() })
	return ln, harness.NewDownstream(c.DownstreamNS, addr)
}

// P10. A load balancer tries another pod if it cannot connect, but not once it has sent a POST.
func TestFullBacklogAcceptsNobody(t *testing.T) {
	const backlog = 4
	t.Parallel()
	c := harness.Start(t)
	ln, app := listenInPod(t, c, strangersPort)
	requireNoError(t, sockutil.WithFD(ln, func(fd int) error { return syscall.Listen(fd, backlog) }))
	i := interceptByKey(t, c)

	owner := newRawCaller(t, app)
	owner.post("/before", keyField)
	owner.read()
	// The node may have taken a place in the backlog for the owner, whose protocol it did not know yet.
	var queued []rawCaller
	for range backlog + 1 {
		conn, err := app.Dial(harness.Deadline(t, time.Second))
		if err != nil {
			break
		}
		defer conn.Close()
		caller := rawCaller{conn, bufio.NewReader(conn)}
		caller.post("/queued", "")
		queued = append(queued, caller)
	}
	awaitEventText(t, i, "warning", "full backlog on port 9000")
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond) // the balancer's own timeout
	defer cancel()
	if conn, err := app.Dial(ctx); err == nil {
		conn.Close()
		t.Error("the port has accepted a connection that the application would not")
	}
	owner.post("/meanwhile", keyField)
	if got := owner.read(); got != "local/meanwhile" {
		t.Errorf("the owner's open connection got %q", got)
	}

	go func() {
		_ = http.Serve(ln, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "app") }))
	}()
	for _, caller := range queued {
		if got := caller.read(); got != "app" {
			t.Errorf("a queued request got %q", got)
		}
	}
	wait.Until(t, "the key leads to the owner again", func() bool {
		caller := newRawCaller(t, app)
		defer caller.Close()
		caller.post("/order", keyField)
		return caller.read() == "local/order"
	})
}

// connectAtOnce returns how many of n callers can connect to app within a load balancer's timeout.
func connectAtOnce(t *testing.T, app *harness.Downstream, n int) int {
	ctx, cancel := context.WithTimeout(t.Context(), 800*time.Millisecond) // the kernel repeats a SYN after a second
	defer cancel()
	var connected atomic.Int64
	var callers sync.WaitGroup
	for range n {
		callers.Go(func() {
			conn, err := app.Dial(ctx)
			if err != nil {
				return
			}
			t.Cleanup(func() { conn.Close() })
			connected.Add(1)
			_, _ = io.WriteString(conn, "POST /order HTTP/1.1\r\nHost: shop\r\nContent-Length: 0\r\n\r\n")
		})
	}
	callers.Wait()
	return int(connected.Load())
}

// Each caller that connects to a frozen application is a request that a load balancer cannot give to another pod.
func TestBurstStopsAtTheBacklog(t *testing.T) {
	const backlog, burst = 5, 60
	t.Parallel()
	c := harness.Start(t)
	ln, app := listenInPod(t, c, strangersPort)
	requireNoError(t, sockutil.WithFD(ln, func(fd int) error { return syscall.Listen(fd, backlog) }))
	interceptByKey(t, c)

	// The kernel queues one more than the backlog, and each CPU may complete one more handshake as it fills.
	got, most := connectAtOnce(t, app, burst), backlog+2+runtime.NumCPU()
	if got < backlog || got > most {
		t.Errorf("%d of %d callers have connected, want %d to %d", got, burst, backlog, most)
	}
}

// socketMemory matches the bytes that ss reports for a socket's two queues.
var socketMemory = regexp.MustCompile(`skmem:\(r(\d+),.*,w(\d+),`)

// measureQueues returns the kernel's memory for the queues of all connections from or to a port.
func measureQueues(t *testing.T, c *harness.Cluster, port uint16) (total int) {
	for _, ns := range []*netns.Handle{c.Pod.NS, c.DownstreamNS.NS} {
		var out []byte
		requireNoError(t, ns.Do(func() (err error) {
			number := ":" + strconv.Itoa(int(port))
			out, err = exec.CommandContext(t.Context(), "ss", "-tmn", "sport", number, "or", "dport", number).Output()
			return err
		}))
		for _, match := range socketMemory.FindAllSubmatch(out, -1) {
			received, _ := strconv.Atoi(string(match[1]))
			sent, _ := strconv.Atoi(string(match[2]))
			total += received + sent
		}
	}
	return total
}

// P10. The control is another port of the same pod.
func TestUnreadDownloadHoldsLittleMore(t *testing.T) {
	const callers = 4
	t.Parallel()
	c := harness.Start(t)
	measure := func(port uint16, readFirst int64) int {
		ln, app := listenInPod(t, c, port)
		defer ln.Close()
		wait.Until(t, "the port is served as it will be", func() bool { return port != strangersPort || reachesOwner(t, app) })
		for range callers {
			caller := newRawCaller(t, app)
			defer caller.Close()
			_, _ = io.WriteString(caller, "GET /download HTTP/1.1\r\n\r\n")
			go func() { _, _ = io.CopyN(io.Discard, caller, readFirst) }()
			defer serveUntilBlocked(t, ln).Close()
		}
		return measureQueues(t, c, port) / callers
	}
	interceptByKey(t, c)
	for _, readFirst := range []int64{0, 20 << 20} {
		direct, routed := measure(strangersPort+1, readFirst), measure(strangersPort, readFirst)
		t.Logf("after %d bytes, a download holds %d KiB, and %d KiB without trivet", readFirst, routed>>10, direct>>10)
		if routed > 2*direct {
			t.Error("want at most twice as much")
		}
	}
}

func reachesOwner(t *testing.T, app *harness.Downstream) bool {
	caller := newRawCaller(t, app)
	defer caller.Close()
	caller.post("/order", keyField)
	_ = caller.SetReadDeadline(time.Now().Add(200 * time.Millisecond))
	return caller.read() == "local/order"
}

// serveUntilBlocked answers the next request for a download, until its connection takes no more.
func serveUntilBlocked(t *testing.T, ln net.Listener) net.Conn {
	for {
		conn, err := ln.Accept()
		requireNoError(t, err)
		method := make([]byte, len("GET"))
		_, _ = io.ReadFull(conn, method)
		if string(method) != http.MethodGet {
			conn.Close()
			continue
		}
		_, err = io.WriteString(conn, "HTTP/1.1 200 OK\r\nContent-Length: 10000000000\r\n\r\n")
		for chunk := make([]byte, 64<<10); err == nil; {
			_ = conn.SetWriteDeadline(time.Now().Add(200 * time.Millisecond))
			_, err = conn.Write(chunk)
		}
		return conn
	}
}

// P10 and P12. A connection that is in use stays with the old process, so the new one must name it.
func TestBusyHTTP2CallerOutlastsUpgrade(t *testing.T) {
	t.Parallel()
	c := harness.StartServers(t)
	c.NodeBinary = filepath.Join(c.Dir, "trivet")
	installBinary(t, c.NodeBinary)
	c.StartAppAndNode(t)
	_, rpc := startPooledApp(t, c)
	localPort, _ := serveName(t, harness.Local)
	start := func(name string) *harness.Intercept {
		return startActive(t, c, harness.InterceptOptions{
			Name: name, LocalPort: localPort, Port: strconv.Itoa(pooledGRPCPort), Args: []string{"--header", "x-dev=" + name},
		})
	}
	start("before")
	caller := openRigid(t, rpc)
	req, _ := http.NewRequest(http.MethodPost, "http://app/grpc.health.v1.Health/Watch", strings.NewReader("\x00\x00\x00\x00\x00"))
	req.Header.Set("Content-Type", "application/grpc")
	watch, err := caller.h2.RoundTrip(req)
	requireNoError(t, err)
	stop := keepBusy(t, caller.call)

	upgradeNode(t, c)
	awaitEventText(t, start("after"), "warning", "1 older HTTP/2 connection")
	stop()
	watch.Body.Close()
	wait.Until(t, "the quiet caller is asked to reconnect", func() bool { return caller.h2.Available() == 0 })
}
