//go:build e2e

package foreign

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"os"
	"os/exec"
	"testing"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modpolicy"
	"trivet/node/module/ebpf"
	"trivet/node/module/instance"
	"trivet/node/module/worker"
	"trivet/rowset"
	"trivet/test/kit/needs"
)

const (
	workerArg = "worker"
	unbounded = math.MaxUint64
)

func TestMain(m *testing.M) {
	if len(os.Args) < 2 || os.Args[1] != workerArg {
		os.Exit(m.Run())
	}
	if err := worker.Run(context.Background(), os.NewFile(3, "host")); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// start runs a module in a confined worker, as a node does.
func start(t *testing.T, b *modbundle.Bundle, sinks ...func(rowset.Block)) *worker.Worker {
	t.Helper()
	needs.Root(t)
	host := worker.New(worker.Config{
		Limits:  modpolicy.Limits{AllowPrivileged: true},
		Command: func() *exec.Cmd { return exec.Command(os.Args[0], workerArg) },
		Logger:  slog.New(slog.NewTextHandler(t.Output(), nil)),
	})
	t.Cleanup(host.Close)
	w, err := host.Start(t.Context(), b, worker.Filter{}, sinks...)
	if errs.Reason(err) == ebpf.ReasonSupport {
		t.Skipf("SKIP reason: %v", err)
	}
	must(t, err)
	t.Cleanup(func() { _ = w.Stop() })
	return w
}

// stop drains a module and checks that its counters add up.
func stop(t *testing.T, w *worker.Worker) instance.Counters {
	t.Helper()
	must(t, w.Drain())
	c := w.Counters()
	if c.Failed > 0 || c.Produced != c.Dropped+c.Filtered+c.Processed {
		t.Errorf("Counters() = %+v, want no failed or missing events", c)
	}
	return c
}
