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
	"trivet/node/workload"
	"trivet/test/wait"
)

// The test binary is also the traffic process: with roleArg and what it does.
const roleArg = "traffic-role"

func TestMain(m *testing.M) {
	if len(os.Args) > 2 && os.Args[1] == roleArg {
		if err := play(os.Args[2]); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		return
	}
	goleak.VerifyTestMain(m)
}

// play is a traffic process that does as its role says.
func play(role string) error {
	if role == "crash" {
		return errors.New("as told")
	}
	client, welcome, beatFile, err := ipc.Connect(os.NewFile(3, "socket"), func(w io.Writer) error {
		_, err := io.WriteString(w, "metric 1\n")
		return err
	})
	if err != nil {
		return err
	}
	shared := client.Beat
	if beatFile != nil {
		m, err := steal.AdoptBeat(beatFile)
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
		return client.Beat()
	}
	client.On = ipc.Events{
		Begin: func([]string) { serves.Store(true) },
		Retire: func() {
			if role != "stays" {
				_ = client.Retired([]string{"a session"}) // it fails when the holder is gone
				serves.Store(false)
			}
		},
	}
	go func() { _ = client.Run() }()
	term := make(chan os.Signal, 1)
	signal.Notify(term, syscall.SIGTERM)
	if role == "deaf" {
		signal.Ignore(syscall.SIGTERM)
	}
	if addr, ok := strings.CutPrefix(role, "front="); ok {
		a, files, err := client.Attach(context.Background(), ipc.Request{UID: "u", Fronts: []string{addr}})
		if err != nil || a.Backend != steal.NameProxy || len(files) != 1 {
			return fmt.Errorf("attach: %v, %d files, %w", a, len(files), err)
		}
	}
	if err := client.Status(ipc.Status{Connected: true, Agents: len(welcome.Held)}); err != nil {
		return err
	}
	if welcome.Successor && role != "unready" {
		if err := client.Ready(); err != nil {
			return err
		}
	}
	tick := time.NewTicker(20 * time.Millisecond)
	for n := 0; ; n++ {
		if role != "silent" {
			if err := beat(); err != nil {
				return err
			}
		}
		select {
		case <-tick.C:
		case <-term:
			return nil
		case <-client.Done():
			return nil
		}
	}
}

// rig is a running holder.
type rig struct {
	t        *testing.T
	holder   *supervisor.Holder
	registry *prometheus.Registry
	pidFile  string
	stop     func() error
}

// start runs a holder whose traffic processes play the roles, one after the
// other; the last one again and again.
func start(t *testing.T, change func(*supervisor.Config), roles ...string) *rig {
	t.Helper()
	r := &rig{t: t, registry: prometheus.NewRegistry(), pidFile: filepath.Join(t.TempDir(), "traffic.pid")}
	next := 0
	cfg := supervisor.Config{
		Command: func() *exec.Cmd {
			role := roles[min(next, len(roles)-1)]
			next++
			cmd := exec.Command(os.Args[0], roleArg, role)
			cmd.Stderr = os.Stderr
			return cmd
		},
		BootID: "boot", Reason: "a test", Settings: json.RawMessage("{}"), PIDFile: r.pidFile,
		RestartMin: 10 * time.Millisecond, RestartMax: 100 * time.Millisecond,
		Logger: slog.New(slog.NewTextHandler(t.Output(), nil)), Registry: r.registry,
	}
	if change != nil {
		change(&cfg)
	}
	h, err := supervisor.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	r.holder = h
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
			return errors.New("the holder does not end")
		}
	}
	t.Cleanup(func() {
		if err := r.stop(); err != nil {
			t.Errorf("stop: %v", err)
		}
	})
	return r
}

func (r *rig) awaitReady() {
	r.t.Helper()
	wait.Until(r.t, "readiness", func() bool { return r.holder.Ready() == nil })
}

func (r *rig) pid() string {
	raw, err := os.ReadFile(r.pidFile)
	if err != nil {
		return ""
	}
	return string(raw)
}

// restarts returns how many processes were replaced for the reason.
func (r *rig) restarts(reason string) float64 {
	r.t.Helper()
	return r.metric("trivet_node_traffic_restarts_total", func(m *dto.Metric) bool { return m.GetLabel()[0].GetValue() == reason })
}

// retired returns how many processes keep what they have open.
func (r *rig) retired() float64 {
	r.t.Helper()
	return r.metric("trivet_node_traffic_retired", func(*dto.Metric) bool { return true })
}

func (r *rig) metric(name string, is func(*dto.Metric) bool) float64 {
	r.t.Helper()
	families, err := r.registry.Gather()
	if err != nil {
		r.t.Fatal(err)
	}
	for _, f := range families {
		for _, m := range f.GetMetric() {
			if f.GetName() == name && is(m) {
				return m.GetCounter().GetValue() + m.GetGauge().GetValue()
			}
		}
	}
	r.t.Fatalf("no metric %s", name)
	return 0
}

// awaitOther waits until another process serves, and returns its id.
func (r *rig) awaitOther(than string) string {
	r.t.Helper()
	wait.Until(r.t, "another process", func() bool { p := r.pid(); return p != "" && p != than })
	r.awaitReady()
	return r.pid()
}

func TestCrashedProcessIsReplaced(t *testing.T) {
	t.Parallel()
	r := start(t, nil, "crash", "crash", "beat")
	r.awaitReady()
	if got := r.restarts("exit"); got != 2 {
		t.Errorf("%v restarts are counted", got)
	}
	if data, err := r.holder.Metrics(t.Context()); err != nil || string(data) != "metric 1\n" {
		t.Errorf("metrics are %q, %v", data, err)
	}
	if err := r.stop(); err != nil {
		t.Errorf("stop: %v", err)
	}
	if r.pid() != "" {
		t.Error("the process id is still kept")
	}
}

func TestProcessThatNeverBeatsIsReplaced(t *testing.T) {
	t.Parallel()
	r := start(t, func(c *supervisor.Config) { c.StartWithin = 300 * time.Millisecond }, "silent", "beat")
	r.awaitReady()
	// On a busy machine the next one may be late, too.
	if got := r.restarts("hang"); got < 1 {
		t.Errorf("%v restarts are counted", got)
	}
}

func TestProcessThatDoesNotEndIsKilled(t *testing.T) {
	t.Parallel()
	r := start(t, func(c *supervisor.Config) { c.Drain = 200 * time.Millisecond }, "deaf")
	r.awaitReady()
	if err := r.stop(); err != nil {
		t.Errorf("stop: %v", err)
	}
	if err := r.holder.Ready(); err == nil {
		t.Error("the holder is ready after its end")
	}
}

func TestListenerInFrontOutlivesTheProcess(t *testing.T) {
	t.Parallel()
	free, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	addr := free.Addr().String()
	free.Close()
	r := start(t, nil, "front="+addr, "beat")
	r.awaitReady()
	first := r.pid()
	r.holder.Signal(syscall.SIGKILL)
	wait.Until(r.t, "the next process", func() bool { p := r.pid(); return p != "" && p != first })
	r.awaitReady()
	// Nobody accepts, and still nobody is refused.
	c, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatalf("the listener is gone: %v", err)
	}
	c.Close()
	if err := r.holder.Detach("u"); err != nil {
		t.Error(err)
	}
	if _, err := net.Dial("tcp", addr); err == nil {
		t.Error("something still listens in front of a pod that was given back")
	}
}

func TestNamespaceThatIsNoneIsRefused(t *testing.T) {
	t.Parallel()
	r := start(t, nil, "beat")
	for _, req := range []ipc.Request{
		{},
		{UID: "u"},
		{UID: "u", Net: workload.Net{Path: "/dev/null"}},
		{UID: "u", Fronts: []string{"256.0.0.1:1"}},
	} {
		if _, files, err := r.holder.Attach(t.Context(), req); err == nil || len(files) > 0 {
			t.Errorf("%+v: %d descriptors, %v", req, len(files), err)
		}
	}
}

func TestFrozenProcessIsKilledByItsSharedBeat(t *testing.T) {
	t.Parallel()
	err := steal.Probe()
	if errors.Is(err, errors.ErrUnsupported) {
		t.Skip(err)
	}
	if err != nil {
		t.Fatal(err)
	}
	r := start(t, func(c *supervisor.Config) { c.Steal, c.Reason = true, "" }, "beat")
	r.awaitReady()
	first := r.pid()
	r.holder.Signal(syscall.SIGSTOP)
	wait.Until(r.t, "the next process", func() bool { p := r.pid(); return p != "" && p != first })
	r.awaitReady()
	if got := r.restarts("hang"); got != 1 {
		t.Errorf("%v restarts are counted", got)
	}
}

func TestReplacedProcessLivesOn(t *testing.T) {
	t.Parallel()
	for name, stolen := range map[string]bool{"shared heartbeat": true, "heartbeat in messages": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if err := steal.Probe(); stolen && errors.Is(err, errors.ErrUnsupported) {
				t.Skip(err)
			}
			r := start(t, func(c *supervisor.Config) { c.Steal = stolen }, "beat")
			r.awaitReady()
			first := r.pid()
			for n := range 3 {
				before := r.pid()
				if err := r.holder.Replace(); err != nil {
					t.Fatal(err)
				}
				r.awaitOther(before)
				if got := r.retired(); got != float64(n+1) {
					t.Errorf("%v processes are retired, want %d", got, n+1)
				}
			}
			if pid, err := strconv.Atoi(strings.TrimSpace(first)); err != nil || syscall.Kill(pid, 0) != nil {
				t.Errorf("process %s has ended, %v", first, err)
			}
			if got := r.restarts("exit") + r.restarts("hang"); got != 0 {
				t.Errorf("%v restarts are counted", got)
			}
		})
	}
}

func TestSuccessorThatFailsChangesNothing(t *testing.T) {
	t.Parallel()
	r := start(t, nil, "beat", "crash", "crash", "beat")
	r.awaitReady()
	first := r.pid()
	if err := r.holder.Replace(); err != nil {
		t.Fatal(err)
	}
	wait.Until(r.t, "the failures", func() bool { return r.restarts("exit") == 2 })
	r.awaitOther(first)
	if got := r.retired(); got != 1 {
		t.Errorf("%v processes are retired: the first one did not live on", got)
	}
}

func TestReplacementTakesOverFromAProcessThatDies(t *testing.T) {
	t.Parallel()
	// The second one is not ready when the first one ends.
	r := start(t, nil, "beat", "silent", "beat")
	r.awaitReady()
	first := r.pid()
	pid, err := strconv.Atoi(strings.TrimSpace(first))
	if err != nil {
		t.Fatal(err)
	}
	if err := r.holder.Replace(); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	wait.Until(r.t, "another process", func() bool { p := r.pid(); return p != "" && p != first })
}

func TestTooManyReplacementsAreRefused(t *testing.T) {
	t.Parallel()
	r := start(t, nil, "beat")
	r.awaitReady()
	for range supervisor.MaxRetired {
		before := r.pid()
		if err := r.holder.Replace(); err != nil {
			t.Fatal(err)
		}
		r.awaitOther(before)
	}
	if err := r.holder.Replace(); err == nil {
		t.Error("one more process is started although all others still have connections")
	}
}

// TestHandoverDoesNotWaitForWhoNeverGetsReady: another program may be what helps.
func TestHandoverDoesNotWaitForWhoNeverGetsReady(t *testing.T) {
	t.Parallel()
	r := start(t, nil, "beat", "unready", "beat")
	r.awaitReady()
	first := r.pid()
	if err := r.holder.Replace(); err != nil {
		t.Fatal(err)
	}
	stays := errors.New("the program is not executed")
	var left supervisor.State
	err := r.holder.Handover(func(s supervisor.State, _ []*os.File) error {
		left = s
		return stays
	})
	if !errors.Is(err, stays) || len(left.Lives) != 2 {
		t.Fatalf("%v after a state of %d processes", err, len(left.Lives))
	}
	r.awaitOther(first) // as was asked for
}

// TestWhoDoesNotMakeRoomIsKilled: the next one is ready, and visitors must not depend on
// the other's insight.
func TestWhoDoesNotMakeRoomIsKilled(t *testing.T) {
	t.Parallel()
	r := start(t, func(c *supervisor.Config) { c.RetireWithin = 300 * time.Millisecond }, "stays", "beat")
	r.awaitReady()
	first := r.pid()
	if err := r.holder.Replace(); err != nil {
		t.Fatal(err)
	}
	r.awaitOther(first)
	if got := r.restarts("exit"); got != 1 {
		t.Errorf("%v restarts are counted", got)
	}
}
