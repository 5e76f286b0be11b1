//go:build e2e

package system

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"

	"trivet/test/kit/cgrouptest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

const (
	strangersPort = 9000
	keyField      = "Trivet: team\r\n"
	// slowEcho is a server for Node that answers after 100 ms with the request's path.
	slowEcho = `const s = require('http').createServer((q, r) => { q.resume(); setTimeout(() => r.end('app' + q.url), 100) })
s.keepAliveTimeout = 0; s.listen(9000, process.argv[1])`
)

func startSlowEcho(t *testing.T, c *harness.Cluster, host string) (*harness.Process, *harness.Downstream) {
	app := harness.Launch(t, harness.Command{Name: "app", Path: "/usr/bin/env", Args: []string{"node", "-e", slowEcho, host}, Net: c.Pod})
	return app, awaitListener(t, c)
}

func awaitListener(t *testing.T, c *harness.Cluster) *harness.Downstream {
	to := harness.NewDownstream(c.DownstreamNS, netip.AddrPortFrom(c.V4.Addr().Addr(), strangersPort))
	wait.For(t, waitTimeout, "the application listens", func() error { return tryDial(t, to) })
	return to
}

func tryDial(t *testing.T, to *harness.Downstream) error {
	conn, err := to.Dial(t.Context())
	if err == nil {
		conn.Close()
	}
	return err
}

// interceptByKey starts an intercept whose program answers with the request's path.
func interceptByKey(t *testing.T, c *harness.Cluster) *harness.Intercept {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	requireNoError(t, err)
	t.Cleanup(func() { ln.Close() })
	go func() {
		_ = http.Serve(ln, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _, _ = io.WriteString(w, "local"+r.URL.Path) }))
	}()
	i := c.StartIntercept(t, harness.InterceptOptions{
		Name: "main", Port: fmt.Sprint(strangersPort), LocalPort: ln.Addr().(*net.TCPAddr).Port, Own: true, Args: []string{"--key", "team"},
	})
	i.Await(t, waitTimeout, "active", 0)
	return i
}

// A rawCaller writes its requests itself, and so never retries one.
type rawCaller struct {
	net.Conn
	in *bufio.Reader
}

func newRawCaller(t *testing.T, to *harness.Downstream) rawCaller {
	conn := openConn(t, to)
	return rawCaller{conn, bufio.NewReader(conn)}
}

func (c rawCaller) post(path, fields string) {
	_, _ = fmt.Fprintf(c, "POST %s HTTP/1.1\r\nHost: shop\r\n%sContent-Length: 2\r\n\r\nhi", path, fields)
}

// read returns the body of the next response, or its status or error.
func (c rawCaller) read() string {
	resp, err := http.ReadResponse(c.in, nil)
	if err != nil {
		return err.Error()
	}
	body, _ := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		return resp.Status
	}
	return string(body)
}

func TestFirstRequestOnIdleConnectionReachesOwner(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	_, app := startSlowEcho(t, c, "::")
	var callers []rawCaller
	for range 8 {
		caller := newRawCaller(t, app)
		caller.post("/before", "")
		callers = append(callers, caller)
	}
	for _, caller := range callers {
		caller.read()
	}
	interceptByKey(t, c)
	for _, caller := range callers {
		caller.post("/order", keyField)
	}
	for _, caller := range callers {
		caller.post("/other", "")
		if got := caller.read() + " " + caller.read(); got != "local/order app/other" {
			t.Errorf("responses = %q", got)
		}
	}
}

// The application answers nothing until the node has listed its connections again.
func TestIdleConnectionOfPausedApplication(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	process, app := startSlowEcho(t, c, "::")
	caller := newRawCaller(t, app)
	caller.post("/before", "")
	caller.read()
	interceptByKey(t, c)
	requireNoError(t, process.Signal(syscall.SIGSTOP))
	caller.post("/order", keyField)
	time.Sleep(900 * time.Millisecond) // the fault itself
	requireNoError(t, process.Signal(syscall.SIGCONT))
	if got := caller.read(); got != "local/order" {
		t.Errorf("response = %q", got)
	}
}

// P10. Each caller keeps two requests in flight. Three of them mix the owner's requests with their own.
func TestPipeliningCallersBesideFilter(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	_, app := startSlowEcho(t, c, "::")
	var callers sync.WaitGroup
	var answered, diverted atomic.Int64
	for i := range 5 {
		caller := newRawCaller(t, app)
		hasKey := func(n int) bool { return i < 3 && n%3 == 0 }
		send := func(n int) { caller.post(fmt.Sprint("/user/", n), map[bool]string{true: keyField}[hasKey(n)]) }
		callers.Go(func() {
			send(0)
			for n := 0; diverted.Load() < 20 && t.Context().Err() == nil; n++ {
				send(n + 1)
				switch got, path := caller.read(), fmt.Sprint("/user/", n); {
				case got == "local"+path && hasKey(n):
					diverted.Add(1)
				case got != "app"+path:
					t.Errorf("caller %d: %s was answered with %q", i, path, got)
					return
				}
				answered.Add(1)
			}
		})
	}
	t.Cleanup(callers.Wait)
	awaitAtLeast(t, "responses", &answered, 10)
	interceptByKey(t, c)
	awaitAtLeast(t, "responses of the owner", &diverted, 20)
	callers.Wait()
}

// P10. A load balancer retries a refusal, but not a reset.
func TestPortWithoutListenerRefuses(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	i := interceptByKey(t, c)
	v4 := harness.NewDownstream(c.DownstreamNS, netip.AddrPortFrom(c.V4.Addr().Addr(), strangersPort))
	v6 := harness.NewDownstream(c.DownstreamNS, netip.AddrPortFrom(c.V6.Addr().Addr(), strangersPort))
	wantRefusal := func(when string, to *harness.Downstream) {
		if err := tryDial(t, to); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("%s: dial %v = %v, want a refusal", when, to.Addr(), err)
		}
	}
	wantRefusal("before the application starts", v4)
	awaitEventText(t, i, "warning", "does not listen on port 9000")
	awaitEventText(t, i, "warning", "--all")

	app, _ := startSlowEcho(t, c, "0.0.0.0")
	wait.Until(t, "the key leads to the owner", func() bool {
		caller := newRawCaller(t, v4)
		defer caller.Close()
		caller.post("/order", keyField)
		return caller.read() == "local/order"
	})
	wantRefusal("with a listener for IPv4 only", v6)

	requireNoError(t, syscall.Kill(app.PID(), syscall.SIGKILL))
	_, _ = app.Wait(t.Context())
	wait.Until(t, "the port refuses", func() bool { return errors.Is(tryDial(t, v4), syscall.ECONNREFUSED) })
}

const allowListConf = `daemon off; user root; pid %[1]s/nginx.pid; error_log stderr; events {}
http {
  access_log off;
  client_body_temp_path %[1]s; proxy_temp_path %[1]s; fastcgi_temp_path %[1]s; uwsgi_temp_path %[1]s; scgi_temp_path %[1]s;
  server { listen 9000; allow %[2]s; deny all; }
}`

// P10.
func TestAllowListHoldsBesideFilter(t *testing.T) {
	needs.Root(t)
	t.Parallel()
	harness.Require(t, harness.NGINX)
	// Some network plug-ins attach their programs to a cgroup so that no other can be added.
	exclusive := cgrouptest.New(t)
	const hook = ebpf.AttachCgroupInet4GetPeername
	program, err := ebpf.NewProgram(&ebpf.ProgramSpec{
		Type: ebpf.CGroupSockAddr, AttachType: hook, Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, 1), asm.Return()},
	})
	requireNoError(t, err)
	defer program.Close()
	requireNoError(t, link.RawAttachProgram(link.RawAttachProgramOptions{Target: int(exclusive.Fd()), Program: program, Attach: hook}))

	c := harness.Start(t)
	for name, group := range map[string]*os.File{"root": cgrouptest.Root(t), "exclusive": exclusive} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			requireNoError(t, os.WriteFile(filepath.Join(dir, "nginx.conf"), fmt.Appendf(nil, allowListConf, dir, c.V4.Addr().Addr()), 0o600))
			script := fmt.Sprintf(`echo $$ >/proc/%d/fd/%d/cgroup.procs; exec %s -c nginx.conf -p %s -e stderr -g 'master_process off;'`,
				os.Getpid(), group.Fd(), harness.NGINX.Path(t), dir)
			nginx := harness.Launch(t, harness.Command{Name: "app", Path: "/bin/sh", Args: []string{"-ec", script}, Net: c.Pod})
			// Without its master, nginx misses a SIGTERM that arrives just before it waits for events.
			defer func() {
				requireNoError(t, nginx.Signal(syscall.SIGKILL))
				_, _ = nginx.Wait(t.Context())
			}()
			app := awaitListener(t, c)
			defer interceptByKey(t, c).Interrupt(t)
			caller := newRawCaller(t, app)
			caller.post("/admin", keyField)
			caller.post("/admin", "")
			if got := caller.read() + ", " + caller.read(); got != "local/admin, 403 Forbidden" {
				t.Errorf("responses = %q", got)
			}
		})
	}
}
