package node_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/internal/config"
	"trivet/internal/netns"
	"trivet/internal/netns/netnstest"
	"trivet/internal/pki"
	"trivet/node"
	"trivet/node/internal/cgrouptest"
	"trivet/node/traffic/steal"
	"trivet/proto/telepresence/manager"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/fakemanager"
	"trivet/test/wait"
)

// The test binary is also the processes of a node: with trafficArg the traffic
// process, with debugArg the debug process, with nodeArg and a file a whole node; and
// with appArg an app.
const (
	trafficArg = "traffic-process"
	debugArg   = "debug-process"
	nodeArg    = "node-process"
	appArg     = "app-process"
)

func TestMain(m *testing.M) {
	if len(os.Args) > 1 {
		switch os.Args[1] {
		case trafficArg:
			os.Exit(asProcess(kept(node.RunTraffic)))
		case debugArg:
			os.Exit(asProcess(kept(node.RunDebug)))
		case nodeArg:
			os.Exit(asProcess(nodeProcess))
		case appArg:
			os.Exit(asProcess(appProcess))
		}
	}
	goleak.VerifyTestMain(m)
}

func asProcess(run func(context.Context) error) int {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return 0
}

// kept is a process that the node starts for itself.
func kept(run func(context.Context, *os.File) error) func(context.Context) error {
	return func(ctx context.Context) error {
		socket, err := node.InheritedSocket()
		if err != nil {
			return err
		}
		return run(ctx, socket)
	}
}

func nodeProcess(ctx context.Context) error {
	cfg, err := node.LoadConfig(os.Args[2])
	if err != nil {
		return err
	}
	cfg.Command, cfg.DebugCommand = []string{os.Args[0], trafficArg}, []string{os.Args[0], debugArg}
	return node.Run(ctx, cfg)
}

// appProcess is an app that greets its visitors with their addresses.
func appProcess(ctx context.Context) error {
	ns, err := netns.Open(os.Args[2])
	if err != nil {
		return err
	}
	defer ns.Close()
	ln, err := netns.Listen(ctx, ns, "tcp", ":"+strconv.Itoa(appPort))
	if err != nil {
		return err
	}
	fmt.Println("ready")
	for {
		c, err := ln.Accept()
		if err != nil {
			return err
		}
		fmt.Fprintln(c, c.RemoteAddr())
		c.Close()
	}
}

// tellingApp starts an appProcess in a pod, with a cgroup of its own as containers have.
func tellingApp(t *testing.T, pod *netnstest.Namespace) {
	t.Helper()
	cgroup := cgrouptest.New(t)
	cmd := exec.Command(os.Args[0], appArg, pod.Path)
	cmd.Stderr = os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(cgroup.Fd())}
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
	if line, err := bufio.NewReader(out).ReadString('\n'); line != "ready\n" {
		t.Fatalf("the app says %q (%v), want ready", line, err)
	}
}

const (
	workloadName = "echo"
	podUID       = "uid-0"
	session      = "agent:" + podUID
	appPort      = 8080
	agentPort    = 9900
	// soon is what a visitor may have to wait; tests run on busy machines.
	soon = 20 * time.Second
)

// rig is a manager with one server, a node's files, and a pod.
type rig struct {
	t       *testing.T
	manager *fakemanager.Manager
	server  *fakemanager.Server
	dir     string
	config  string
	// place names the pod's network namespace, where it has one.
	place string
	// dial visits the pod over the family that it is asked for, 4 or 6.
	dial func(family int) (net.Conn, error)
	// agent is a client's connection to the agent service in the pod.
	agent *grpc.ClientConn
}

// newRig makes certificates, manager and configuration. pod describes the pod
// in the workload file: its place, address and port.
func newRig(t *testing.T, backend, pod, port string) *rig {
	t.Helper()
	r := &rig{t: t, manager: fakemanager.New(t, 1), dir: t.TempDir()}
	r.manager.Issue(pki.RoleNode, "node-a", filepath.Join(r.dir, "bundle"))
	r.server = r.manager.Servers[0]
	r.manager.Order(&nodev1.WantedAgent{Namespace: "default", Workload: workloadName, PodUid: podUID})

	workloads := fmt.Sprintf("workloads: [{namespace: default, name: %s, pods: [{name: echo-0, uid: %s, %s, "+
		"containers: [{name: app, env: {COLOUR: blue}, ports: [{name: http, port: %d%s}]}]}]}]\n",
		workloadName, podUID, pod, appPort, port)
	if err := os.WriteFile(filepath.Join(r.dir, "workloads.yaml"), []byte(workloads), 0o600); err != nil {
		t.Fatal(err)
	}
	r.config = filepath.Join(r.dir, "node.yaml")
	r.configure(backend, "workloadsFile", "workloads.yaml")
	return r
}

// configure writes the node's configuration, with a source of workloads.
func (r *rig) configure(backend, key string, source any) {
	r.t.Helper()
	if err := config.Save(r.config, map[string]any{
		"name": "node-a", "servers": r.manager.Addresses(), "bundle": "bundle", "stateDir": "state", "admin": "127.0.0.1:0",
		key: source, "steal": backend, "compat": map[string]any{"agentPort": agentPort}, "log": map[string]any{"level": "debug"},
	}, 0o600); err != nil {
		r.t.Fatal(err)
	}
}

// newPod makes a rig with a pod in a network namespace of its own, whose app says
// "app".
func newPod(t *testing.T) *rig {
	t.Helper()
	return newPodWith(t, steal.NameSkLookup, greetingApp)
}

// greetingApp is an app in this process.
func greetingApp(t *testing.T, pod *netnstest.Namespace) {
	t.Helper()
	ln, err := netns.Listen(t.Context(), pod.NS, "tcp", ":"+strconv.Itoa(appPort))
	if err != nil {
		t.Fatal(err)
	}
	greet(t, ln, "app")
}

// newPodWith is newPod with another way of stealing, or another app.
func newPodWith(t *testing.T, backend string, app func(*testing.T, *netnstest.Namespace)) *rig {
	t.Helper()
	err := map[string]func() error{steal.NameSkLookup: steal.Probe, steal.NameNFTables: steal.ProbeRedirect}[backend]()
	if errors.Is(err, errors.ErrUnsupported) {
		t.Skip(err)
	}
	if err != nil {
		t.Fatal(err)
	}
	visitor, pod := netnstest.New(t), netnstest.New(t)
	_, end := netnstest.Connect(t, visitor, pod)
	app(t, pod)
	r := newRig(t, backend, fmt.Sprintf("ip: %s, netns: %s", end.V4, pod.Path), "")
	r.place = pod.Path
	r.dial = func(family int) (net.Conn, error) {
		ip := end.V4
		if family == 6 {
			ip = end.V6
		}
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		return netns.Dial(ctx, visitor.NS, "tcp", netip.AddrPortFrom(ip, appPort).String(), nil)
	}
	r.agent, err = grpc.NewClient("passthrough:///"+netip.AddrPortFrom(end.V4, agentPort).String(),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return netns.Dial(ctx, visitor.NS, "tcp", addr, nil)
		}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.agent.Close() })
	return r
}

// newFront makes a rig with a pod that has a listener in front of it.
func newFront(t *testing.T) *rig {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	app := greet(t, ln, "app")
	free, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	front := free.Addr().String()
	free.Close()
	r := newRig(t, steal.NameProxy, "ip: 10.1.2.3", fmt.Sprintf(", listen: %q, app: %q", front, app))
	r.dial = func(int) (net.Conn, error) { return net.DialTimeout("tcp", front, 5*time.Second) }
	return r
}

// greet answers each visitor of ln with a line and then with what the visitor
// says, until the test ends. It returns the address.
func greet(t *testing.T, ln net.Listener, line string) string {
	t.Helper()
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			c, err := ln.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				fmt.Fprintln(c, line)
				_, _ = io.Copy(c, c) // it ends as the visitor does
			}()
		}
	}()
	t.Cleanup(func() { ln.Close(); <-done })
	return ln.Addr().String()
}

// laptop has tunnels end at a server that greets with that name.
func (r *rig) laptop() {
	r.t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		r.t.Fatal(err)
	}
	r.manager.OnTunnel(fakemanager.Owner(greet(r.t, ln, "laptop")))
}

// start runs the node in this process, with a traffic process of its own. It
// returns how to stop it, which the end of the test does too.
func (r *rig) start() (stop func() error) {
	r.t.Helper()
	cfg, err := node.LoadConfig(r.config)
	if err != nil {
		r.t.Fatal(err)
	}
	cfg.Version = "1.2.3"
	cfg.Command, cfg.DebugCommand = []string{os.Args[0], trafficArg}, []string{os.Args[0], debugArg}
	cfg.Logger = slog.New(slog.NewTextHandler(r.t.Output(), &slog.HandlerOptions{Level: slog.LevelDebug}))
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- node.Run(ctx, cfg) }()
	stopped := false
	stop = func() error {
		if stopped {
			return nil
		}
		stopped = true
		cancel()
		select {
		case err := <-ended:
			return err
		case <-time.After(60 * time.Second):
			return errors.New("the node does not end")
		}
	}
	r.t.Cleanup(func() {
		if err := stop(); err != nil {
			r.t.Errorf("stop node: %v", err)
		}
	})
	return stop
}

// intercept makes an intercept and waits until it is active.
func (r *rig) intercept() {
	r.t.Helper()
	r.manager.SetIntercepts(fakemanager.Intercept("client-1", "one", workloadName))
	r.manager.Await("an active intercept", func(s fakemanager.State) bool {
		return s.Intercepts["client-1:one"].GetDisposition() == manager.InterceptDispositionType_ACTIVE
	})
}

// answer visits the pod and returns who greets.
func (r *rig) answer(family int) string {
	c, err := r.dial(family)
	if err != nil {
		return err.Error()
	}
	defer c.Close()
	return read(c)
}

// read returns the greeting on c.
func read(c net.Conn) string {
	if err := c.SetDeadline(time.Now().Add(soon)); err != nil {
		return err.Error()
	}
	buf := make([]byte, 64)
	n, err := c.Read(buf)
	if err != nil {
		return err.Error()
	}
	return strings.TrimSpace(string(buf[:n]))
}

// expect visits the pod and fails unless it is greeted so.
func (r *rig) expect(family int, want string) {
	r.t.Helper()
	if got := r.answer(family); got != want {
		r.t.Fatalf("visitor over IPv%d was answered %q, want %q", family, got, want)
	}
}

// awaitAnswer visits until somebody greets so.
func (r *rig) awaitAnswer(want string) {
	r.t.Helper()
	wait.Until(r.t, "the answer "+want, func() bool { return r.answer(4) == want })
}

// trafficPID returns the process id of the traffic process, 0 for none.
func (r *rig) trafficPID() int { return r.pid("traffic") }

// pid returns the process id of a process that the node keeps, 0 for none.
func (r *rig) pid(process string) int {
	raw, err := os.ReadFile(filepath.Join(r.dir, "state", process+".pid"))
	if err != nil {
		return 0
	}
	pid, err := strconv.Atoi(strings.TrimSpace(string(raw)))
	if err != nil {
		r.t.Fatal(err)
	}
	return pid
}

// awaitTraffic waits for a traffic process that is not the one given.
func (r *rig) awaitTraffic(not int) int {
	r.t.Helper()
	pid := 0
	wait.Until(r.t, "a traffic process", func() bool {
		pid = r.trafficPID()
		return pid != 0 && pid != not
	})
	return pid
}

// admin asks the admin listener and returns status and body.
func (r *rig) admin(path string) (int, string) {
	r.t.Helper()
	addr, err := os.ReadFile(filepath.Join(r.dir, "state", "admin.addr"))
	if err != nil {
		return 0, err.Error()
	}
	client := &http.Client{Timeout: 5 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	resp, err := client.Get("http://" + strings.TrimSpace(string(addr)) + path)
	if err != nil {
		return 0, err.Error()
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		r.t.Fatal(err)
	}
	return resp.StatusCode, string(body)
}

// freeze stops a process and waits until none of its threads runs.
func freeze(t *testing.T, pid int) {
	t.Helper()
	if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	limit := time.Now().Add(soon)
	for !isFrozen(pid) {
		if time.Now().After(limit) {
			t.Fatalf("process %d does not stop", pid)
		}
	}
}

func isFrozen(pid int) bool {
	stats, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", pid))
	if err != nil || len(stats) == 0 {
		return false
	}
	for _, path := range stats {
		// PID (COMMAND) STATE ...
		raw, err := os.ReadFile(path)
		if err != nil || !strings.HasPrefix(string(raw[strings.LastIndexByte(string(raw), ')')+1:]), " T") {
			return false
		}
	}
	return true
}

// kill ends a process at once.
func kill(t *testing.T, pid int) {
	t.Helper()
	if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
}

// isGone tells whether a process has ended.
func isGone(pid int) bool { return errors.Is(syscall.Kill(pid, 0), syscall.ESRCH) }
