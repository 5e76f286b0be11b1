package proof

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/procfs"

	"trivet/internal/bpftest"
	"trivet/internal/modbundle"
	"trivet/modules"
	"trivet/node/module/deploy"
	"trivet/node/module/deploytest"
	"trivet/node/module/sink/sqlite"
	"trivet/node/module/worker"
	"trivet/proto/tricorder/deployer"
	"trivet/test/harness"
	"trivet/test/wait"
)

const (
	// moduleCycles is how often a module comes and goes; moduleCyclesVariable replaces it.
	moduleCycles         = 10_000
	moduleCyclesVariable = "TRIVET_MODULE_CYCLES"
	// moduleWarm is how many cycles fill what is only made once.
	moduleWarm = 200
)

// TestModulesComeAndGo deploys and undeploys a module again and again. Afterwards the kernel and the
// process that runs modules have no more than before.
func TestModulesComeAndGo(t *testing.T) {
	requireProof(t)
	binary, logger := harness.Binary(t), slog.New(slog.DiscardHandler)
	rows, err := sqlite.Open(filepath.Join(t.TempDir(), "rows.db"), sqlite.Options{Logger: logger})
	if err != nil {
		t.Fatal(err)
	}
	defer rows.Close()
	workers := worker.New(worker.Config{Command: func() *exec.Cmd { return exec.Command(binary, "node", "module") }, Logger: logger})
	t.Cleanup(workers.Close)
	m := deploytest.Connect(t, deploy.Config{Check: workers.Check, Start: func(ctx context.Context, b *modbundle.Bundle) (deploy.Running, error) {
		w, err := workers.Start(ctx, b, rows.Table(b.Manifest, nil).Append)
		if err != nil {
			return nil, err
		}
		return w, nil
	}})
	// Most of them the one that starts fastest; it has rows all the time.
	var bundles [20][]byte
	for i := range bundles {
		name := "cpu-profile"
		if i < len(modules.Names()) {
			name = modules.Names()[i]
		}
		b, err := modules.Bundle(name)
		if err == nil {
			bundles[i], err = b.Pack()
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	cycle := func(n int) {
		bundle := bundles[n%len(bundles)]
		if r := m.Deploy("m", bundle, nil); r.GetState() != deployer.ModuleInstanceState_SUCCEEDED {
			t.Fatalf("cycle %d: %v", n, r)
		}
		if r := m.Undeploy("m"); r.GetState() != deployer.ModuleInstanceState_SUCCEEDED {
			t.Fatalf("cycle %d: %v", n, r)
		}
	}
	kernel := bpftest.List(t)
	for n := range moduleWarm {
		cycle(n)
	}
	before, began, cycles := holding(t), time.Now(), int(variable(t, moduleCyclesVariable, moduleCycles))
	for n := range cycles {
		cycle(n)
		if n%1000 == 999 {
			t.Logf("%d cycles after %s: %+v", n+1, time.Since(began).Round(time.Second), holding(t))
		}
	}
	after := holding(t)
	t.Logf("%d cycles in %s; before %+v, after %+v", cycles, time.Since(began).Round(time.Second), before, after)
	if after.goroutines > before.goroutines || after.descriptors > before.descriptors || after.heap > before.heap+1<<20 {
		t.Errorf("before it had %+v, now %+v", before, after)
	}
	if _, err := syscall.Wait4(-1, nil, syscall.WNOHANG, nil); !errors.Is(err, syscall.ECHILD) {
		t.Errorf("there are processes left: %v", err)
	}
	bpftest.WantGone(t, kernel)
}

// held is what a process has; heap in bytes.
type held struct{ goroutines, descriptors, heap int }

// holding returns that of this process.
func holding(t *testing.T) held {
	t.Helper()
	files, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		t.Fatal(err)
	}
	runtime.GC()
	runtime.GC() // what finalizers have let go
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return held{runtime.NumGoroutine(), len(files), int(m.HeapAlloc)}
}

// TestBusyGuestBesideTransfers: a guest that never rests delays no intercepted connection by more than
// stallMore, although both are on one machine.
func TestBusyGuestBesideTransfers(t *testing.T) {
	requireProof(t)
	const (
		rounds, size = 30, 16 << 20
		stallMore    = 50 * time.Millisecond
	)
	dir := t.TempDir()
	if err := os.CopyFS(dir, os.DirFS("testdata/busy")); err != nil {
		t.Fatal(err)
	}
	c := harness.StartServers(t)
	c.Modules = true
	c.StartAppAndNode(t)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartEcho(t)})
	i.Await(t, waitTimeout, "active", 0)
	ctx := harness.Deadline(t, 10*time.Minute)
	// stalls has the longest wait of each transfer for its next bytes.
	stalls := func() (all []time.Duration) {
		t.Helper()
		for range rounds {
			got, err := harness.StartTransfers(ctx, 1, size, c.V4).Wait()
			if err != nil {
				t.Fatal(err)
			}
			all = append(all, got...)
		}
		slices.Sort(all)
		return all
	}
	stalls() // what is first is slow
	alone := stalls()
	if r := c.Trivet(t, harness.OperatorContext, "module", "deploy", dir); r.Code != 0 {
		t.Fatal(r.Err)
	}
	wait.For(t, waitTimeout, "the guest is busy", func() error {
		if guestCPU(t) < time.Second {
			return errors.New("it is not")
		}
		return nil
	})
	used, began := guestCPU(t), time.Now()
	beside := stalls()
	share := float64(guestCPU(t)-used) / float64(time.Since(began))
	t.Logf("the longest wait of each of %d transfers for its next bytes: median %s, maximum %s alone; median %s, maximum %s beside a guest that had %.0f%% of a CPU",
		rounds, ms(alone[rounds/2]), ms(alone[rounds-1]), ms(beside[rounds/2]), ms(beside[rounds-1]), 100*share)
	if share < 0.1 {
		t.Error("the guest was not busy")
	}
	if more := beside[rounds/2] - alone[rounds/2]; more > stallMore {
		t.Errorf("transfers wait %s longer", more)
	}
}

// guestCPU is the CPU time that processes of modules have used.
func guestCPU(t *testing.T) (sum time.Duration) {
	t.Helper()
	procs, err := procfs.AllProcs()
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range procs {
		if args, err := p.CmdLine(); err != nil || !strings.HasSuffix(strings.Join(args, " "), " node module") {
			continue
		}
		if stat, err := p.Stat(); err == nil { // the process may have exited
			sum += time.Duration(stat.CPUTime() * float64(time.Second))
		}
	}
	return sum
}
