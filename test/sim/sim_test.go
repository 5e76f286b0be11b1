//go:build linux

package sim

import (
	"fmt"
	"os"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"trivet/test/kit/needs"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// enoughSeeds is the number of runs after which every count must be nonzero.
const enoughSeeds = 60

// TestManager simulates as many seeds as its budget allows. Environment variables
// override the defaults:
//
//	TRIVET_SIM_SEED=n      start at seed n, or at a time-based seed if n is "fresh"
//	TRIVET_SIM_SEEDS=n     run n seeds
//	TRIVET_SIM_FOR=10m     run for ten minutes
//	TRIVET_SIM_FAULTS=n    inject at most n faults per run
//	TRIVET_SIM_TRACE=1     print the full trace
func TestManager(t *testing.T) {
	b := budgetFromEnv(t)
	t.Logf("starting at seed %d", b.first)
	var (
		next  atomic.Uint64
		mu    sync.Mutex
		total Counts
		runs  int
		wg    sync.WaitGroup
	)
	start := time.Now()
	for range b.workers {
		wg.Go(func() {
			sim := New()
			for {
				n := next.Add(1) - 1
				if b.exhausted(n, time.Since(start)) || t.Failed() {
					return
				}
				o := Options{Seed: b.first + n, Faults: b.faults, Trace: b.trace}
				r := sim.Run(o)
				mu.Lock()
				total.Add(r.Counts)
				runs++
				mu.Unlock()
				if r.Failure != "" {
					reportFailure(t, sim, o, r)
				}
			}
		})
	}
	wg.Wait()
	elapsed := time.Since(start)
	t.Logf("%d runs, %.0f interleavings per second: %s", runs, float64(total.Steps)/elapsed.Seconds(), &total)
	if missing := total.Missing(); runs >= enoughSeeds && len(missing) > 0 {
		t.Errorf("%d runs never exercised: %s", runs, strings.Join(missing, ", "))
	}
}

// reportFailure shrinks a failed run and reports it with a command to reproduce it.
func reportFailure(t *testing.T, sim *Simulator, o Options, r Result) {
	t.Helper()
	o.Trace = nil
	o, r = sim.Shrink(o, r)
	t.Errorf("seed %d: %s\nend of trace:\n%s\nreproduce: TRIVET_SIM_SEED=%d TRIVET_SIM_FAULTS=%d TRIVET_SIM_SEEDS=1 TRIVET_SIM_TRACE=1 go test -run TestManager -v ./test/sim",
		o.Seed, r.Failure, strings.Join(r.Last, "\n"), o.Seed, o.Faults)
}

// budget selects the seeds to run.
type budget struct {
	first   uint64
	seeds   uint64        // 0 means no limit
	time    time.Duration // 0 means no limit
	faults  int
	workers int
	trace   func(string)
}

func (b budget) exhausted(n uint64, elapsed time.Duration) bool {
	return (b.seeds > 0 && n >= b.seeds) || (b.time > 0 && elapsed >= b.time)
}

func budgetFromEnv(t *testing.T) budget {
	t.Helper()
	b := budget{first: 1, seeds: needs.Scale[uint64](4, enoughSeeds), workers: runtime.GOMAXPROCS(0)}
	number := func(name string) uint64 {
		n, err := strconv.ParseInt(os.Getenv(name), 10, 64)
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		return uint64(n)
	}
	switch os.Getenv("TRIVET_SIM_SEED") {
	case "":
	case "fresh":
		b.first = uint64(time.Now().UnixNano())
	default:
		b.first = number("TRIVET_SIM_SEED")
	}
	if os.Getenv("TRIVET_SIM_SEEDS") != "" {
		b.seeds = number("TRIVET_SIM_SEEDS")
	}
	if s := os.Getenv("TRIVET_SIM_FOR"); s != "" {
		var err error
		b.seeds = 0
		b.time, err = time.ParseDuration(s)
		if err != nil {
			t.Fatalf("TRIVET_SIM_FOR: %v", err)
		}
	}
	if os.Getenv("TRIVET_SIM_FAULTS") != "" {
		b.faults = int(number("TRIVET_SIM_FAULTS"))
	}
	if os.Getenv("TRIVET_SIM_TRACE") != "" {
		b.workers = 1
		b.trace = func(line string) { fmt.Println(line) }
	}
	return b
}

func TestRunWithoutFaults(t *testing.T) {
	t.Parallel()
	r := New().Run(Options{Seed: 1, Faults: -1, Chaos: 30 * time.Second})
	if r.Failure != "" || r.Counts.Faults != 0 || r.Acked == 0 {
		t.Errorf("Run() = %q, %v; want success with acknowledged writes and no faults", r.Failure, &r.Counts)
	}
}
