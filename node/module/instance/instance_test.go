//go:build e2e

package instance

import (
	"context"
	_ "embed"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/node/module/ebpf"
	published "trivet/proto/tricorder/module"
	"trivet/proto/tricorder/modulewasm"
	"trivet/rowset"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// unlimitedCPU exempts the overload tests from the default budget.
const unlimitedCPU = 100_000

//go:embed testdata/burst.o
var object []byte

// burstModule returns a module built from burst.o and, optionally, a guest from the
// test data of package wasm.
func burstModule(t *testing.T, wasm, function string, columns ...modbundle.Type) *modbundle.Bundle {
	t.Helper()
	b := &modbundle.Bundle{
		Manifest: &modbundle.Manifest{
			Name: "burst", Version: "1", Output: modbundle.Output{Events: "events"}, WasmFunction: function,
			Budget:   modbundle.Budget{CPU: unlimitedCPU},
			Programs: []modbundle.Program{{Name: "burst", Attach: modbundle.BTFTracepoint, Target: "sched_process_exec"}},
		},
		Objects: map[string][]byte{modbundle.AnyArchitecture: object},
	}
	for i, c := range columns {
		b.Manifest.Columns = append(b.Manifest.Columns, modbundle.Column{Name: string(rune('a' + i)), Type: c})
	}
	if err := b.Manifest.Validate(); err != nil {
		t.Fatal(err)
	}
	if wasm != "" {
		var err error
		b.Wasm, err = os.ReadFile(filepath.Join("..", "wasm", "testdata", wasm))
		if err != nil {
			t.Fatal(err)
		}
	}
	return b
}

func start(t *testing.T, b *modbundle.Bundle, sink func(rowset.Block)) *Instance {
	t.Helper()
	needs.Root(t)
	i, err := Start(t.Context(), Config{Bundle: b, Loader: ebpf.NewLoader(), Sink: func(_ int, b rowset.Block) { sink(b) }, Log: func(string) {}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = i.Stop() })
	return i
}

// burst executes a program with the given name, which triggers events in burst.o.
func burst(t *testing.T, name string) {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	in, err := os.Open("/bin/true")
	if err != nil {
		t.Fatal(err)
	}
	defer in.Close()
	out, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY, 0o755)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(out, in); err != nil {
		t.Fatal(err)
	}
	if err := out.Close(); err != nil {
		t.Fatal(err)
	}
	if err := exec.Command(path).Run(); err != nil {
		t.Fatal(err)
	}
}

// checkCounters verifies that every event and row is accounted for.
func checkCounters(t *testing.T, counters Counters, rows uint64) {
	t.Helper()
	if counters.Produced != counters.Dropped+counters.Failed+counters.Processed || counters.Rows != rows {
		t.Errorf("counters %+v do not add up; sink received %d rows", counters, rows)
	}
}

func TestEveryEventIsCounted(t *testing.T) {
	for _, c := range []struct {
		name, wasm string
		columns    []modbundle.Type
		burst      string
		events     uint64
		// rows is the number of rows per event.
		rows float64
	}{
		{"no guest", "", []modbundle.Type{"u32", "u32"}, "burst-3", 1000, 1},
		{"guest", "rows.wasm", []modbundle.Type{"u64", "u64"}, "burst-3", 1000, 0.5},
		{"overload", "", []modbundle.Type{"u32", "u32"}, "burst-6", 1_000_000, 1},
		{"overload with guest", "rows.wasm", []modbundle.Type{"u64", "u64"}, "burst-6", 1_000_000, 0.5},
		{"wrong row size", "", []modbundle.Type{"u64", "u64"}, "burst-3", 1000, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			var rows, ticks atomic.Uint64
			b := burstModule(t, c.wasm, "", c.columns...)
			bursting, endBurst := context.WithCancel(t.Context())
			defer endBurst()
			i := start(t, b, func(b rowset.Block) {
				if c.name == "overload" {
					<-bursting.Done() // events are dropped even if the reader could keep up
				}
				rows.Add(uint64(b.Len))
				for row := range b.Rows() {
					// The guest emits the even events, and a 1 for each tick.
					if c.wasm != "" && row[1].Number == 1 {
						ticks.Add(1)
					}
				}
			})
			burst(t, c.burst)
			endBurst()
			if err := i.Stop(); err != nil {
				t.Fatal(err)
			}
			counters := i.Counters()
			checkCounters(t, counters, rows.Load())
			if counters.Produced != c.events || (c.events == 1000 && counters.Dropped > 0) {
				t.Errorf("Counters() = %+v, want %d events", counters, c.events)
			}
			if c.name == "overload" && counters.Dropped == 0 {
				t.Errorf("Counters() = %+v, want dropped events", counters)
			}
			if (c.rows == 0 && counters.Failed != c.events) ||
				(c.rows == 1 && counters.Rows != counters.Processed) ||
				(c.events == 1000 && float64(counters.Rows-ticks.Load()) != c.rows*1000) {
				t.Errorf("%+v", counters)
			}
		})
	}
}

// TestTricorderGuest runs the unmodified guest of a Tricorder module.
func TestTricorderGuest(t *testing.T) {
	b := burstModule(t, "text.wasm", "quote", "text[16]")
	var err error
	b.Tricorder, err = proto.Marshal(&published.Module{Wasm: &modulewasm.Program{Code: b.Wasm}})
	if err != nil {
		t.Fatal(err)
	}
	b.Wasm = nil
	var got []string
	i := start(t, b, func(b rowset.Block) {
		for row := range b.Rows() {
			got = append(got, string(row[1].Bytes))
		}
	})
	burst(t, "burst-3")
	if err := i.Stop(); err != nil {
		t.Fatal(err)
	}
	checkCounters(t, i.Counters(), uint64(len(got)))
	// Each text is truncated at the event's first zero byte.
	if len(got) != 1000 || got[0] != `"` || got[65] != `"A` {
		t.Errorf("got %d rows starting with %q, want 1000 quoted events", len(got), got[:min(len(got), 70)])
	}
}

func TestRepeatedGuestFailuresStopInstance(t *testing.T) {
	b := burstModule(t, "rows.wasm", "", "u64", "text[9]") // 24-byte rows, but the guest writes 16-byte rows
	i := start(t, b, func(rowset.Block) {})
	for ended := false; !ended; {
		burst(t, "burst-3")
		select {
		case <-i.Done():
			ended = true
		default:
		}
	}
	if err := i.Err(); err == nil || !strings.Contains(err.Error(), "failed 10 times") {
		t.Errorf("Err() = %v", err)
	}
	checkCounters(t, i.Counters(), i.Counters().Rows)
}

func TestStartRejectsWrongABI(t *testing.T) {
	needs.Root(t)
	b := burstModule(t, "text.wasm", "", "u64", "u64")
	_, err := Start(context.Background(), Config{Bundle: b, Loader: ebpf.NewLoader(), Log: func(string) {}})
	if err == nil || !strings.Contains(err.Error(), "trivet_abi") {
		t.Errorf("Start() = %v, want an error about trivet_abi", err)
	}
}

func TestBudgets(t *testing.T) {
	defer func(d time.Duration) { budgetWindow = d }(budgetWindow)
	budgetWindow = 200 * time.Millisecond
	b := burstModule(t, "", "", "u32", "u32")
	b.Manifest.Budget = modbundle.Budget{CPU: 1}
	i := start(t, b, func(rowset.Block) {})
	for over := false; !over; {
		burst(t, "burst-6")
		select {
		case <-i.Done():
			over = true
		default:
		}
	}
	if err := i.Err(); errs.Reason(err) != ReasonBudget || !strings.Contains(err.Error(), "% of a CPU") {
		t.Errorf("Err() = %v, want an over-budget error", err)
	}
	checkCounters(t, i.Counters(), i.Counters().Rows)
}

// TestSampling checks that the sampling weight rises under overload.
func TestSampling(t *testing.T) {
	b := burstModule(t, "", "", "u32", "u32")
	b.Manifest.Sample = true
	var maxWeight atomic.Uint32
	i := start(t, b, func(b rowset.Block) {
		for row := range b.Rows() {
			maxWeight.Store(max(maxWeight.Load(), uint32(row[2].Number)))
		}
	})
	wait.Until(t, "the weight has risen", func() bool {
		burst(t, "burst-w")
		return maxWeight.Load() >= 2
	})
	if err := i.Stop(); err != nil {
		t.Fatal(err)
	}
	checkCounters(t, i.Counters(), i.Counters().Rows)
}

func TestDefaultBudgetDetachesWhileSinkIsBlocked(t *testing.T) {
	defer func(window time.Duration, percent int) { budgetWindow, defaultCPUPercent = window, percent }(budgetWindow, defaultCPUPercent)
	budgetWindow, defaultCPUPercent = 5*time.Second, 1
	b := burstModule(t, "", "", "u32", "u32")
	b.Manifest.Budget = modbundle.Budget{}
	blocked, unblock := context.WithCancel(t.Context())
	defer unblock()
	i := start(t, b, func(rowset.Block) { <-blocked.Done() })
	wait.Until(t, "programs are detached", func() bool {
		before := i.Counters().Produced
		burst(t, "burst-6")
		return i.Counters().Produced == before
	})
	unblock()
	<-i.Done()
	if err := i.Err(); errs.Reason(err) != ReasonBudget {
		t.Errorf("Err() = %v, want reason %s", err, ReasonBudget)
	}
	checkCounters(t, i.Counters(), i.Counters().Rows)
}
