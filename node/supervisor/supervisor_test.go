//go:build linux

package supervisor_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"go.uber.org/goleak"

	"trivet/node/ipc"
	"trivet/node/supervisor"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/sklookup"
	"trivet/node/workload"
	"trivet/test/kit/tcptest"
	"trivet/test/kit/wait"
)

// roleArg makes the test binary act as a child process.
const roleArg = "traffic-role"

func TestMain(m *testing.M) {
	if len(os.Args) > 2 && os.Args[1] == roleArg {
		if err := runFakeChild(os.Args[2]); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		return
	}
	goleak.VerifyTestMain(m)
}

// runFakeChild simulates a child process with the behavior named by role.
func runFakeChild(role string) error {
	if role == "crash" {
		return errors.New("simulated crash")
	}
	client, welcome, beatFile, err := ipc.Connect(os.NewFile(3, "socket"), func(w io.Writer) error {
		_, err := io.WriteString(w, "metric 1\n")
		return err
	})
	if err != nil {
		return err
	}
	shared := client.Heartbeat
	if beatFile != nil {
		m, err := sklookup.AdoptBeat(beatFile)
		if err != nil {
			return err
		}
		shared = m.Write
	}
	var serves atomic.Bool
	serves.Store(!welcome.Successor)
	beat := func() error {
		if serves.Load() {
			return shared()
		}
		return client.Heartbeat()
	}
	client.On = ipc.Events{
		Activate: func() { serves.Store(true) },
		Retire: func() {
			if role != "never-retire" {
				_ = client.Retired() // fails only if the supervisor has exited
				serves.Store(false)
			}
		},
	}
	client.SetInspector(func() any { return welcome.Settings })
	go func() { _ = client.Run() }()
	term := make(chan os.Signal, 1)
	signal.Notify(term, syscall.SIGTERM)
	if role == "ignore-term" {
		signal.Ignore(syscall.SIGTERM)
	}
	if addr, ok := strings.CutPrefix(role, "proxy="); ok {
		a, files, err := client.Attach(context.Background(), ipc.AttachRequest{UID: "u", ProxyAddrs: []string{addr}})
		if err != nil || a.Backend != steal.NameProxy || len(files) != 1 {
			return fmt.Errorf("attach: %v, %d files, %w", a, len(files), err)
		}
	}
	if role != "auxiliary" {
		if err := client.Status(ipc.Status{Connected: true}); err != nil {
			return err
		}
	}
	if welcome.Successor {
		if err := client.Ready(); err != nil {
			return err
		}
	}
	// SIGUSR1 starts and ends a time without heartbeats, in which the process is always runnable.
	busy := make(chan os.Signal, 1)
	signal.Notify(busy, syscall.SIGUSR1)
	tick := time.NewTicker(20 * time.Millisecond)
	for n := 0; ; n++ {
		if role != "silent" {
			if err := beat(); err != nil {
				return err
			}
		}
		select {
		case <-tick.C:
		case <-busy:
			for len(busy) == 0 {
				runtime.Gosched()
			}
			<-busy
		case <-term:
			return nil
		case <-client.Done():
			return nil
		}
	}
}

// fixture is a running Supervisor.
type fixture struct {
	t        *testing.T
	sup      *supervisor.Supervisor
	registry *prometheus.Registry
	pidFile  string
	stop     func() error
}

type options struct {
	supervisor.Config
	backend string
}

func fakeChild(name string, policy supervisor.Policy, roles ...string) supervisor.ChildSpec {
	policy.RestartMin, policy.RestartMax = 10*time.Millisecond, 100*time.Millisecond
	next := 0
	return supervisor.ChildSpec{Name: name, Policy: policy, Command: func() *exec.Cmd {
		cmd := exec.Command(os.Args[0], roleArg, roles[min(next, len(roles)-1)])
		cmd.Stderr = os.Stderr
		next++
		return cmd
	}}
}

// start runs a supervisor whose successive traffic processes take the given roles.
// The last role repeats.
func start(t *testing.T, change func(*options), roles ...string) *fixture {
	t.Helper()
	r := &fixture{t: t, registry: prometheus.NewRegistry(), pidFile: filepath.Join(t.TempDir(), "traffic.pid")}
	cfg := options{
		Config: supervisor.Config{
			Traffic:  fakeChild("traffic", supervisor.TrafficPolicy(), roles...),
			Settings: json.RawMessage(`"settings"`), StateDir: filepath.Dir(r.pidFile),
			Logger: slog.New(slog.NewTextHandler(t.Output(), nil)), Registry: r.registry,
		},
		backend: steal.NameProxy,
	}
	if change != nil {
		change(&cfg)
	}
	h, err := supervisor.New(cfg.Config, supervisor.Backend{Name: cfg.backend})
	if err != nil {
		t.Fatal(err)
	}
	r.sup = h
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- h.Run(ctx) }()
	stopped := false
	r.stop = func() error {
		if stopped {
			return nil
		}
		stopped = true
		cancel()
		select {
		case err := <-ended:
			return err
		case <-time.After(60 * time.Second):
			return errors.New("supervisor did not stop")
		}
	}
	t.Cleanup(func() {
		if err := r.stop(); err != nil {
			t.Errorf("stop: %v", err)
		}
	})
	return r
}

func (r *fixture) awaitReady() {
	r.t.Helper()
	wait.Until(r.t, "readiness", func() bool { return r.sup.Ready() == nil })
}

func (r *fixture) pid() string {
	raw, err := os.ReadFile(r.pidFile)
	if err != nil {
		return ""
	}
	return string(raw)
}

// restarts returns the traffic restart count for reason.
func (r *fixture) restarts(reason string) float64 {
	r.t.Helper()
	return r.metric("trivet_node_traffic_restarts_total", func(m *dto.Metric) bool { return m.GetLabel()[0].GetValue() == reason })
}

func (r *fixture) metric(name string, match func(*dto.Metric) bool) float64 {
	r.t.Helper()
	families, err := r.registry.Gather()
	if err != nil {
		r.t.Fatal(err)
	}
	for _, f := range families {
		for _, m := range f.GetMetric() {
			if f.GetName() == name && match(m) {
				return m.GetCounter().GetValue() + m.GetGauge().GetValue()
			}
		}
	}
	r.t.Fatalf("no metric %s", name)
	return 0
}

// awaitNewPID waits until a process other than old is active and returns its PID.
func (r *fixture) awaitNewPID(old string) string {
	r.t.Helper()
	wait.Until(r.t, "another process", func() bool { p := r.pid(); return p != "" && p != old })
	r.awaitReady()
	return r.pid()
}

func TestCrashedProcessIsReplaced(t *testing.T) {
	t.Parallel()
	var down atomic.Int32
	r := start(t, func(o *options) { o.OnTrafficDown = func() { down.Add(1) } }, "crash", "crash", "beat")
	r.awaitReady()
	if got := down.Load(); got != 2 {
		t.Errorf("OnTrafficDown was called %d times, want 2", got)
	}
	if got := r.restarts("exit"); got != 2 {
		t.Errorf("unexpected restart count %v", got)
	}
	if data := r.sup.Metrics(t.Context()); string(data) != "metric 1\n" {
		t.Errorf("Metrics() = %q, want the child's metrics", data)
	}
	if err := r.stop(); err != nil {
		t.Errorf("stop: %v", err)
	}
	if r.pid() != "" {
		t.Error("PID file still exists after stop")
	}
}

func TestStartTimeout(t *testing.T) {
	t.Parallel()
	r := start(t, func(c *options) { c.Traffic.Policy.StartTimeout = 300 * time.Millisecond }, "silent", "beat")
	r.awaitReady()
	// Under load the second process can time out too.
	if got := r.restarts("hang"); got < 1 {
		t.Errorf("unexpected restart count %v", got)
	}
}

func TestStopTimeout(t *testing.T) {
	t.Parallel()
	r := start(t, func(c *options) { c.Traffic.Policy.StopTimeout = 200 * time.Millisecond }, "ignore-term")
	r.awaitReady()
	if err := r.stop(); err != nil {
		t.Errorf("stop: %v", err)
	}
	if err := r.sup.Ready(); err == nil {
		t.Error("Ready() = nil after stop")
	}
}

func TestProxyListenerSurvivesRestart(t *testing.T) {
	t.Parallel()
	addr := tcptest.ReserveAddr(t)
	r := start(t, nil, "proxy="+addr, "beat")
	r.awaitReady()
	first := r.pid()
	r.sup.Signal(syscall.SIGKILL)
	wait.Until(r.t, "the next process", func() bool { p := r.pid(); return p != "" && p != first })
	r.awaitReady()
	// No process accepts, but the listener still queues connections.
	c, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatalf("dial after restart: %v", err)
	}
	c.Close()
	if err := r.sup.Detach("u"); err != nil {
		t.Error(err)
	}
	if _, err := net.Dial("tcp", addr); err == nil {
		t.Error("listener is still open after Detach")
	}
}

func TestInvalidAttachRequests(t *testing.T) {
	t.Parallel()
	r := start(t, nil, "beat")
	for _, req := range []ipc.AttachRequest{
		{},
		{UID: "u"},
		{UID: "u", Net: workload.Net{Path: "/dev/null"}},
		{UID: "u", ProxyAddrs: []string{"256.0.0.1:1"}},
	} {
		if _, files, err := r.sup.Attach(t.Context(), req); err == nil || len(files) > 0 {
			t.Errorf("Attach(%+v) = %d descriptors, %v; want an error", req, len(files), err)
		}
	}
}

// warnings counts the log records of level Warn.
type warnings struct {
	slog.Handler
	count *atomic.Int32
}

func (w warnings) Handle(ctx context.Context, r slog.Record) error {
	if r.Level == slog.LevelWarn {
		w.count.Add(1)
	}
	return w.Handler.Handle(ctx, r)
}

func (w warnings) WithAttrs(attrs []slog.Attr) slog.Handler {
	return warnings{w.Handler.WithAttrs(attrs), w.count}
}

func TestSlowProcessIsNotKilled(t *testing.T) {
	t.Parallel()
	var warned atomic.Int32
	var bypassed atomic.Bool
	r := start(t, func(o *options) {
		o.Logger, o.OnTrafficSlow = slog.New(warnings{o.Logger.Handler(), &warned}), func() bool {
			bypassed.Store(true)
			return false
		}
	}, "beat")
	r.awaitReady()
	first := r.pid()
	r.sup.Signal(syscall.SIGUSR1)
	wait.Until(t, "the supervisor's decision", func() bool { return warned.Load() > 0 || r.pid() != first })
	if r.pid() != first {
		t.Fatal("a runnable process was killed")
	}
	wait.Until(t, "paused containers are resumed", bypassed.Load)
	r.sup.Signal(syscall.SIGUSR1)
	r.awaitReady()
	if got := r.restarts("hang"); got != 0 {
		t.Errorf("restarts = %v, want 0", got)
	}
}

func TestRetireTimeout(t *testing.T) {
	t.Parallel()
	r := start(t, func(c *options) { c.Traffic.Policy.RetireTimeout = 300 * time.Millisecond }, "never-retire", "beat")
	r.awaitReady()
	first := r.pid()
	r.failHandOver()
	r.awaitNewPID(first)
	if pid, err := strconv.Atoi(strings.TrimSpace(first)); err != nil || syscall.Kill(pid, 0) == nil {
		t.Errorf("process %s did not retire, and is still running: %v", first, err)
	}
}

// A node changes its files in the background, so a removal could come after the successor's write.
func TestHandOverLeavesPIDFileToSuccessor(t *testing.T) {
	t.Parallel()
	// The timeout makes the process exit during the hand-over, as one without connections does.
	r := start(t, func(c *options) { c.Traffic.Policy.RetireTimeout = time.Millisecond }, "never-retire")
	r.awaitReady()
	first := r.awaitNewPID("")
	if err := errors.Join(r.sup.HandOver(func() error { return nil }), r.stop()); err != nil {
		t.Fatal(err)
	}
	if got := r.pid(); got != first {
		t.Errorf("PID file = %q, want it left at %q", got, first)
	}
}

// failHandOver retires the traffic process for a successor that then disappears.
func (r *fixture) failHandOver() {
	r.t.Helper()
	errGone := errors.New("the successor has exited")
	if err := r.sup.HandOver(func() error { return errGone }); !errors.Is(err, errGone) {
		r.t.Fatalf("HandOver() = %v, want %v", err, errGone)
	}
}
