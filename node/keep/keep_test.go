package keep_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"

	"trivet/node/ipc"
	"trivet/node/keep"
)

// childArg makes the test binary a process that is kept.
const childArg = "kept-process"

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == childArg {
		if err := child(); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		os.Exit(0)
	}
	goleak.VerifyTestMain(m)
}

// child beats until the keeper is gone, and shows its settings as its metrics.
func child() error {
	var settings string
	c, w, _, err := ipc.Connect(os.NewFile(3, "socket"), func(w io.Writer) error {
		_, err := io.WriteString(w, settings)
		return err
	})
	if err != nil {
		return err
	}
	if err := json.Unmarshal(w.Settings, &settings); err != nil {
		return err
	}
	go func() {
		for c.Heartbeat() == nil {
			time.Sleep(20 * time.Millisecond)
		}
	}()
	return c.Run()
}

type rig struct {
	t        *testing.T
	keeper   *keep.Keeper
	registry *prometheus.Registry
	pidFile  string
	stop     func()
}

func start(t *testing.T, hangAfter time.Duration, argv ...string) *rig {
	t.Helper()
	r := &rig{t: t, registry: prometheus.NewRegistry(), pidFile: filepath.Join(t.TempDir(), "pid")}
	r.keeper = keep.New(keep.Config{
		Name: "spare", Settings: json.RawMessage(`"as set"`), PIDFile: r.pidFile, HangAfter: hangAfter,
		Command: func() *exec.Cmd {
			cmd := exec.Command(argv[0], argv[1:]...)
			cmd.Stderr = os.Stderr
			return cmd
		},
		Logger: slog.New(slog.NewTextHandler(t.Output(), nil)), Registry: r.registry,
	})
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		r.keeper.Run(ctx)
	}()
	r.stop = func() {
		cancel()
		<-ended
	}
	t.Cleanup(r.stop)
	return r
}

// await waits until the process runs and answers, and returns its id.
func (r *rig) await(not int) int {
	r.t.Helper()
	for limit := time.Now().Add(30 * time.Second); time.Now().Before(limit); time.Sleep(5 * time.Millisecond) {
		raw, err := os.ReadFile(r.pidFile)
		if err != nil {
			continue
		}
		pid := 0
		if _, err := fmt.Sscan(string(raw), &pid); err != nil || pid == not {
			continue
		}
		if got, err := r.keeper.Metrics(r.t.Context()); err == nil && string(got) == "as set" {
			return pid
		}
	}
	r.t.Fatal("no process runs")
	return 0
}

// restarts is what the metric says.
func (r *rig) restarts() int {
	r.t.Helper()
	families, err := r.registry.Gather()
	if err != nil {
		r.t.Fatal(err)
	}
	for _, f := range families {
		if f.GetName() == "trivet_node_spare_restarts_total" {
			return int(f.GetMetric()[0].GetCounter().GetValue())
		}
	}
	r.t.Fatal("there is no metric of restarts")
	return 0
}

func TestAProcessThatDiesOrHangsIsReplaced(t *testing.T) {
	t.Parallel()
	r := start(t, 2*time.Second, os.Args[0], childArg)
	first := r.await(0)
	if err := syscall.Kill(first, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	second := r.await(first)
	if n := r.restarts(); n != 1 {
		t.Errorf("%d restarts after a death", n)
	}
	if err := syscall.Kill(second, syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	third := r.await(second)
	if n := r.restarts(); n != 2 {
		t.Errorf("%d restarts after a death and a hang", n)
	}
	r.stop()
	if err := syscall.Kill(third, 0); err == nil {
		t.Error("the process has outlived its keeper")
	}
	if _, err := os.Stat(r.pidFile); !os.IsNotExist(err) {
		t.Errorf("the file with its id: %v", err)
	}
	if _, err := r.keeper.Metrics(t.Context()); err == nil {
		t.Error("a process that is gone has metrics")
	}
}

func TestAProcessThatCannotStartIsNoFailure(t *testing.T) {
	t.Parallel()
	r := start(t, time.Second, filepath.Join(t.TempDir(), "none"))
	for limit := time.Now().Add(30 * time.Second); r.restarts() < 2; time.Sleep(5 * time.Millisecond) {
		if time.Now().After(limit) {
			t.Fatal("it was not tried again")
		}
	}
}
