//go:build e2e

package harmless

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"trivet/dev/launch"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

const (
	// backlog is that of every port of a sick application.
	backlog = 16
	// callerTimeout allows for the kernel's backoff on a control port with a full backlog.
	callerTimeout = 4 * time.Minute
)

// stallTime outlasts an attempt to dial the application and, in the long form, the kernel's record of
// such a dial, which lasts 30 s.
var stallTime = needs.Scale(7*time.Second, 40*time.Second)

// The ways in which trivet can have to do with a port.
const control, intercepted, caught, formerly = "control", "intercepted", "caught", "formerly"

// loneNginxConf runs the given server blocks in one process.
const loneNginxConf = `daemon off;
master_process off;
pid %[1]s/nginx.pid;
error_log stderr;
events { worker_connections 4096; }
http {
  access_log off;
  client_body_temp_path %[1]s; proxy_temp_path %[1]s; fastcgi_temp_path %[1]s; uwsgi_temp_path %[1]s; scgi_temp_path %[1]s;
  %[2]s
}
`

// A sickPort is a port of one of the applications of [TestSickApplication].
type sickPort struct {
	server, protocol, mode string
	number                 int
}

func (p sickPort) String() string { return fmt.Sprint(p.server, ", ", p.protocol, ", ", p.mode) }

type sickFixture struct {
	cluster   *harness.Cluster
	ports     []sickPort
	processes []*harness.Process
	// printed is the output of Node.
	printed output
}

// TestSickApplication sends the same requests, which match nothing, to ports behind trivet and to a
// control port of the same process, while that process misbehaves. The outcomes must be equal.
func TestSickApplication(t *testing.T) {
	harness.Require(t, harness.NGINX)
	needs.Programs(t, "node")
	f := newSickFixture(t)
	ofNode := func(p sickPort) bool { return p.server == "node" }
	all := func(sickPort) bool { return true }

	t.Run("stopped with a full backlog", func(t *testing.T) {
		f.signal(t, syscall.SIGSTOP)
		defer f.signal(t, syscall.SIGCONT)
		// The direct callers that do not fit repeat their SYNs together, and only once after a long stall.
		// So they must all fit at that attempt.
		results := f.send(t, all, 2*backlog, "/", 0)
		time.Sleep(stallTime) // the fault itself
		f.signal(t, syscall.SIGCONT)
		compare(t, results(), `answered "0"`)
	})
	t.Run("misbehaving", func(t *testing.T) {
		const large = 8 << 20 // more than the buffers on the path hold
		for _, c := range []struct {
			path string
			size int
			want string
		}{
			{"/read-slowly", large, fmt.Sprintf(`answered "%d"`, large)},
			{"/answer-slowly", 1, `answered "firstlast"`},
			{"/half-close", 1, ""},
			{"/reset", 1, ""},
			{"/cut", 1, ""},
			{"/cut-cleanly", 1, ""},
		} {
			results := f.send(t, ofNode, 2, c.path, c.size)
			t.Run(c.path[1:], func(t *testing.T) {
				t.Parallel()
				compare(t, results(), c.want)
			})
		}
	})
	t.Run("restarting", func(t *testing.T) {
		inFlight := f.send(t, ofNode, 1, "/hang", 0)
		wait.Until(t, "the application has all requests", func() bool {
			return strings.Count(f.printed.String(), "hanging") == len(f.selectPorts(ofNode))
		})
		for _, p := range f.processes {
			if err := p.Kill(); err != nil {
				t.Fatal(err)
			}
		}
		compare(t, inFlight(), "")

		// The node learns of the closed listeners a moment later.
		f.awaitOutcome(t, "refused")

		for _, p := range f.processes {
			if err := p.Start(); err != nil {
				t.Fatal(err)
			}
		}
		f.awaitOutcome(t, `answered "0"`)
		compare(t, f.send(t, all, 2, "/", 0)(), `answered "0"`)
	})
}

func newSickFixture(t *testing.T) *sickFixture {
	f := &sickFixture{cluster: harness.Start(t)}
	// With SYN cookies, a full backlog resets some direct callers, by chance.
	f.cluster.Pod.Sysctl(t, "ipv4/tcp_syncookies", "0")
	nodeArgs, listen := []string{"node", "testdata/sick.js", fmt.Sprint(backlog)}, ""
	flags := map[string][]string{}
	for _, mode := range []string{control, intercepted, caught, formerly} {
		for _, kind := range [][2]string{{"node", "http1"}, {"node", "http2"}, {"node", "tcp"}, {"nginx", "http1"}, {"nginx", "http2"}} {
			p := sickPort{server: kind[0], protocol: kind[1], mode: mode, number: 20000 + len(f.ports)}
			f.ports, flags[mode] = append(f.ports, p), append(flags[mode], fmt.Sprintf("--port=%d:%[1]d", p.number))
			if p.server == "node" {
				nodeArgs = append(nodeArgs, fmt.Sprint(p.protocol, ":", p.number))
			} else {
				listen += fmt.Sprintf("listen %d backlog=%d %s;", p.number, backlog, strings.TrimPrefix(p.protocol, "http1"))
			}
		}
	}
	dir := t.TempDir()
	conf := writeFile(t, "nginx.conf", fmt.Sprintf(loneNginxConf, dir, "server { "+listen+` return 200 "0"; }`))
	nginxArgs := []string{harness.NGINX.Path(t), "-c", conf, "-p", dir, "-e", "stderr"}
	for name, args := range map[string][]string{"node": nodeArgs, "nginx": nginxArgs} {
		f.processes = append(f.processes, harness.Launch(t, harness.Command{
			Name: "sick-" + name, Path: "/usr/bin/env", Args: args, Net: f.cluster.Pod, Stdout: &f.printed,
		}))
	}

	start := func(mode, ready string, args ...string) *harness.Process {
		out := new(output)
		cli := harness.Launch(t, harness.Command{
			Name: mode, Path: harness.Binary(t), Args: append(args, flags[mode]...), Env: f.cluster.Env(harness.ClientContext), Stdout: out,
		})
		wait.For(t, waitTimeout, mode+" starts", func() error {
			if text := out.String() + cli.Stderr(); !strings.Contains(text, ready) {
				return errors.New(text)
			}
			return nil
		})
		return cli
	}
	start(intercepted, `"event":"active"`, "intercept", harness.Workload, "--name=mine", "-o", "jsonl")
	start(caught, "Waiting for requests", "catch", harness.Workload, "--count=0")
	if err := start(formerly, `"event":"active"`, "intercept", harness.Workload, "--name=former", "-o", "jsonl").Stop(); err != nil {
		t.Fatal(err)
	}
	f.awaitOutcome(t, `answered "0"`)
	return f
}

func (f *sickFixture) awaitOutcome(t *testing.T, want string) {
	for _, p := range f.ports {
		wait.For(t, waitTimeout, p.String()+": "+want, func() error {
			if got := f.call(t.Context(), p, "/", 0); got != want {
				return errors.New(got)
			}
			return nil
		})
	}
}

func (f *sickFixture) signal(t *testing.T, sig syscall.Signal) {
	for _, p := range f.processes {
		if err := p.Signal(sig); err != nil {
			t.Error(err)
		}
	}
}

func (f *sickFixture) selectPorts(selects func(sickPort) bool) (ports []sickPort) {
	for _, p := range f.ports {
		if selects(p) {
			ports = append(ports, p)
		}
	}
	return ports
}

// outcomes counts the callers of each port by what they saw.
type outcomes map[sickPort]map[string]int

// send starts n callers of each selected port, and returns a function that waits for them.
func (f *sickFixture) send(t *testing.T, selects func(sickPort) bool, n int, path string, size int) (await func() outcomes) {
	var mu sync.Mutex
	var wg sync.WaitGroup
	results := outcomes{}
	for _, p := range f.selectPorts(selects) {
		counts := map[string]int{}
		results[p] = counts
		for range n {
			wg.Go(func() {
				outcome := f.call(t.Context(), p, path, size)
				mu.Lock()
				defer mu.Unlock()
				counts[outcome]++
			})
		}
	}
	return func() outcomes {
		wg.Wait()
		return results
	}
}

// compare checks each port against its control. want, if not empty, is the outcome of every caller.
func compare(t *testing.T, results outcomes, want string) {
	t.Helper()
	for port, got := range results {
		if want != "" && (len(got) != 1 || got[want] == 0) {
			t.Errorf("%v: %v, want only %s", port, got, want)
		}
		for other, direct := range results {
			if other.mode == control && other.server == port.server && other.protocol == port.protocol && !maps.Equal(got, direct) {
				t.Errorf("%v: %v, but on the control port: %v", port, got, direct)
			}
		}
		if port.mode == control {
			t.Logf("%v: %v", port, got)
		}
	}
}

// call sends one request with a body of the given size on a new connection, and describes the outcome.
func (f *sickFixture) call(ctx context.Context, p sickPort, path string, size int) string {
	ctx, cancel := context.WithTimeout(ctx, callerTimeout)
	defer cancel()
	conn, err := launch.Dial(ctx, f.cluster.DownstreamNS.NS, netip.AddrPortFrom(f.cluster.V4.Addr().Addr(), uint16(p.number)).String())
	if err != nil {
		return describeEnd(p, err)
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	response, err := startExchange(ctx, conn, p.protocol, path, make([]byte, size))
	if err != nil {
		return describeEnd(p, err)
	}
	body, err := io.ReadAll(response)
	switch {
	case err == nil:
		return fmt.Sprintf("answered %q", body)
	case len(body) == 0:
		return describeEnd(p, err)
	}
	return fmt.Sprintf("%s after %q", describeEnd(p, err), body)
}

func startExchange(ctx context.Context, conn net.Conn, protocol, path string, body []byte) (response io.Reader, err error) {
	if protocol == "tcp" {
		if _, err := conn.Write(append([]byte("\x00"+path+"\n"), body...)); err != nil {
			return nil, err
		}
		_ = conn.(*net.TCPConn).CloseWrite() // a read has the cause of a failure
		return conn, nil
	}
	transport := &http.Transport{
		Protocols: new(http.Protocols), DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil },
	}
	transport.Protocols.SetHTTP1(protocol == "http1")
	transport.Protocols.SetUnencryptedHTTP2(protocol == "http2")
	client, err := transport.NewClientConn(ctx, "http", "app:80") // which never repeats a request
	if err != nil {
		return nil, err
	}
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, "http://app"+path, bytes.NewReader(body))
	resp, err := client.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK {
		return strings.NewReader(resp.Status), nil
	}
	return resp.Body, nil
}

// describeEnd returns the kind of a caller's error.
func describeEnd(p sickPort, err error) string {
	switch {
	case errors.Is(err, syscall.ECONNREFUSED):
		return "refused"
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, net.ErrClosed):
		return "timed out"
	case p.protocol == "http2":
		return "broken" // a write of Go's client can consume a reset, which its reader then takes for a close
	case errors.Is(err, syscall.ECONNRESET):
		return "reset"
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return "closed"
	}
	return err.Error()
}
