//go:build e2e

package proof

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/procfs"

	"trivet/internal/actor"
	"trivet/internal/module/modbundle"
	"trivet/modules"
	"trivet/node/module/deploy"
	"trivet/node/module/worker"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/test/kit/blocktest"
	"trivet/test/kit/bpftest"
	"trivet/test/kit/deploytest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

const (
	// moduleCycles is the number of deploy and undeploy cycles. moduleCyclesEnv
	// overrides it.
	moduleCycles    = 10_000
	moduleCyclesEnv = "TRIVET_MODULE_CYCLES"
	// warmupCycles run before the baseline is taken, to exclude one-time allocations.
	warmupCycles = 200
)

// TestModuleCyclesDoNotLeak repeatedly deploys and undeploys modules and checks for
// leaked goroutines, descriptors, memory, processes and eBPF objects.
func TestModuleCyclesDoNotLeak(t *testing.T) {
	needs.Proof(t)
	binary, logger := harness.Binary(t), slog.New(slog.DiscardHandler)
	rows, err := store.Open(t.TempDir(), store.Options{Logger: logger})
	if err != nil {
		t.Fatal(err)
	}
	defer rows.Close()
	router := sink.NewRouter(rows)
	workers := worker.New(worker.Config{Command: func() *exec.Cmd { return exec.Command(binary, "node", "module") }, Logger: logger})
	t.Cleanup(workers.Close)
	check := func(ctx context.Context, b *modbundle.Bundle, _ *modulev1.Scope) error {
		return workers.Check(ctx, b, worker.Filter{})
	}
	startModule := func(ctx context.Context, b *modbundle.Bundle, _ *modulev1.Scope) (deploy.Running, error) {
		w, err := workers.Start(ctx, b, worker.Filter{}, router.Open(sink.Schema{Module: b.Manifest.Name, Columns: b.Manifest.Schema()}).Append)
		if err != nil {
			return nil, err
		}
		return w, nil
	}
	m := deploytest.Connect(t, deploy.Config{Check: check, Start: startModule})
	// Mostly use runq-latency, which starts fast and always has counts.
	var bundles [20][]byte
	for i := range bundles {
		name := "runq-latency"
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
		if r := m.Deploy("m", bundle, nil); r.GetProblem() != "" {
			t.Fatalf("cycle %d: %v", n, r)
		}
		if r := m.Undeploy("m"); r.GetProblem() != "" {
			t.Fatalf("cycle %d: %v", n, r)
		}
	}
	fillRegistry(t, m.Actors)
	fillCompressors(rows)
	kernel := bpftest.List(t)
	for n := range warmupCycles {
		cycle(n)
	}
	before, start, cycles := currentUsage(t), time.Now(), int(envUint(t, moduleCyclesEnv, moduleCycles))
	for n := range cycles {
		cycle(n)
		if n%1000 == 999 {
			t.Logf("%d cycles after %s: %+v", n+1, time.Since(start).Round(time.Second), currentUsage(t))
		}
	}
	after := currentUsage(t)
	t.Logf("%d cycles in %s; before %+v, after %+v", cycles, time.Since(start).Round(time.Second), before, after)
	if after.goroutines > before.goroutines || after.descriptors > before.descriptors || after.heap > before.heap+1<<20 {
		t.Errorf("resource usage grew from %+v to %+v", before, after)
	}
	if _, err := syscall.Wait4(-1, nil, syscall.WNOHANG, nil); !errors.Is(err, syscall.ECHILD) {
		t.Errorf("Wait4() = %v, want ECHILD: child processes remain", err)
	}
	bpftest.WantGone(t, kernel)
}

// fillRegistry starts and stops so many actors that more cannot grow the heap. protoactor-go
// hashes their IDs to 32,768 maps, each of which keeps 288 bytes from its first use.
func fillRegistry(t *testing.T, actors *actor.System) {
	t.Helper()
	for range 200_000 {
		g, err := actor.SpawnGroup(actors, "filler")
		if err == nil {
			err = g.Stop(t.Context())
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

// fillCompressors makes each of the store's few compressors, which take turns, allocate its
// history of 1 MiB. They do so for their first block over 64 KiB, which is rare in short runs.
func fillCompressors(rows *store.Store) {
	columns := blocktest.ParseColumns("text:text")
	table := rows.Open(sink.Schema{Module: "filler", Columns: columns})
	defer table.Close()
	for range 16 {
		table.Append(blocktest.NewBlock(columns, strings.Repeat("x", sink.BlockBytes/2)))
		rows.Flush()
	}
}

// resourceUsage counts the resources of a process. heap is in bytes.
type resourceUsage struct{ goroutines, descriptors, heap int }

// currentUsage returns the resource usage of the test process.
func currentUsage(t *testing.T) resourceUsage {
	t.Helper()
	files, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		t.Fatal(err)
	}
	runtime.GC()
	runtime.GC() // collect objects released by finalizers
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return resourceUsage{runtime.NumGoroutine(), len(files), int(m.HeapAlloc)}
}

// TestBusyGuestDoesNotStallTransfers checks that a CPU-bound WASM guest delays
// intercepted connections on the same machine by at most maxExtraStall.
func TestBusyGuestDoesNotStallTransfers(t *testing.T) {
	needs.Proof(t)
	const (
		rounds, size  = 30, 16 << 20
		maxExtraStall = 50 * time.Millisecond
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
	// stalls returns the longest read stall of each transfer, sorted.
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
	stalls() // warm up
	baseline := stalls()
	if r := c.Trivet(t, harness.OperatorContext, "module", "deploy", dir, "--bake", "0"); r.Code != 0 {
		t.Fatal(r.Err)
	}
	wait.For(t, waitTimeout, "the guest is busy", func() error {
		if guestCPU(t) < time.Second {
			return errors.New("guest has used less than 1s of CPU")
		}
		return nil
	})
	used, start := guestCPU(t), time.Now()
	loaded := stalls()
	share := float64(guestCPU(t)-used) / float64(time.Since(start))
	t.Logf("longest stall in %d transfers: median %s, max %s at baseline; median %s, max %s with a guest using %.0f%% of a CPU",
		rounds, formatMillis(baseline[rounds/2]), formatMillis(baseline[rounds-1]), formatMillis(loaded[rounds/2]), formatMillis(loaded[rounds-1]), 100*share)
	if share < 0.1 {
		t.Error("the guest was not busy")
	}
	if more := loaded[rounds/2] - baseline[rounds/2]; more > maxExtraStall {
		t.Errorf("median stall grew by %s", more)
	}
}

// guestCPU returns the total CPU time of all module worker processes.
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
