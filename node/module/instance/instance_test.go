package instance

import (
	"context"
	_ "embed"
	"encoding/binary"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/node/module/ebpf"
	published "trivet/proto/tricorder/module"
	"trivet/proto/tricorder/modulewasm"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

//go:embed testdata/burst.o
var object []byte

// module makes one of burst.o whose guest, if any, is one of package guest's tests.
func module(t *testing.T, wasm, function string, columns ...modbundle.Type) *modbundle.Bundle {
	t.Helper()
	b := &modbundle.Bundle{
		Manifest: &modbundle.Manifest{
			Name: "burst", Version: "1", Events: "events", WasmFunction: function,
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
		if b.Wasm, err = os.ReadFile(filepath.Join("..", "wasm", "testdata", wasm)); err != nil {
			t.Fatal(err)
		}
	}
	return b
}

func start(t *testing.T, b *modbundle.Bundle, sink func([]byte)) *Instance {
	t.Helper()
	if os.Getuid() != 0 {
		t.Skip("loading BPF programs needs root")
	}
	i, err := Start(t.Context(), Config{Bundle: b, Loader: ebpf.NewLoader(), Sink: sink, Log: func(string) {}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = i.Stop() })
	return i
}

// burst starts a program with a name that has events written.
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

// exact checks that every event is accounted for.
func exact(t *testing.T, l Counters, rows uint64) {
	t.Helper()
	if l.Produced != l.Dropped+l.Failed+l.Processed || l.Rows != rows {
		t.Errorf("the ledger is not exact: %+v; the sink got %d rows", l, rows)
	}
}

// TestEveryEventIsCounted, also when there are far more than anybody can use.
func TestEveryEventIsCounted(t *testing.T) {
	for _, c := range []struct {
		name, wasm string
		columns    []modbundle.Type
		burst      string
		events     uint64
		// rows are how many come of an event.
		rows float64
	}{
		{"events are rows", "", []modbundle.Type{"u32", "u32"}, "burst-3", 1000, 1},
		{"a guest", "rows.wasm", []modbundle.Type{"u64", "u64"}, "burst-3", 1000, 0.5},
		{"overload", "", []modbundle.Type{"u32", "u32"}, "burst-6", 1_000_000, 1},
		{"overload of a guest", "rows.wasm", []modbundle.Type{"u64", "u64"}, "burst-6", 1_000_000, 0.5},
		{"rows of another size", "", []modbundle.Type{"u64", "u64"}, "burst-3", 1000, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			var rows atomic.Uint64
			b := module(t, c.wasm, "", c.columns...)
			_, size := b.Manifest.Offsets()
			i := start(t, b, func(b []byte) { rows.Add(uint64(len(b) / size)) })
			burst(t, c.burst)
			if err := i.Stop(); err != nil {
				t.Fatal(err)
			}
			l := i.Counters()
			exact(t, l, rows.Load())
			if l.Produced != c.events || c.events == 1000 && l.Dropped > 0 {
				t.Errorf("%+v, want %d events", l, c.events)
			}
			if c.name == "overload" && l.Dropped == 0 {
				t.Errorf("nothing was lost: %+v", l)
			}
			if c.rows == 0 && l.Failed != c.events || c.rows == 1 && l.Rows != l.Processed || c.events == 1000 && float64(l.Rows) != c.rows*1000 {
				t.Errorf("%+v", l)
			}
		})
	}
}

// TestPublishedGuest: the WebAssembly half of a published module, as it is in there.
func TestPublishedGuest(t *testing.T) {
	b := module(t, "text.wasm", "quote", "text[16]")
	var err error
	if b.Tricorder, err = proto.Marshal(&published.Module{Wasm: &modulewasm.Program{Code: b.Wasm}}); err != nil {
		t.Fatal(err)
	}
	b.Wasm = nil
	var got []string
	i := start(t, b, func(b []byte) {
		text, _, _ := strings.Cut(string(b), "\x00")
		got = append(got, text)
	})
	burst(t, "burst-3")
	if err := i.Stop(); err != nil {
		t.Fatal(err)
	}
	exact(t, i.Counters(), uint64(len(got)))
	// The events contain zeros, where published texts end; the number 0x01010101 would not.
	if len(got) != 1000 || got[0] != `"` || got[65] != `"A` {
		t.Errorf("%d texts, among them %q", len(got), got[:min(len(got), 70)])
	}
}

// TestGuestThatAlwaysFails is not given events for ever, and nothing of it stays.
func TestGuestThatAlwaysFails(t *testing.T) {
	b := module(t, "rows.wasm", "", "u64", "text[5]") // rows of 16 bytes, so that they fit, ...
	b.Manifest.Columns[1].Type = "text[9]"            // ... and of 24, so that they do not
	i := start(t, b, func([]byte) {})
	for ended := false; !ended; {
		burst(t, "burst-3")
		select {
		case <-i.Done():
			ended = true
		default:
		}
	}
	if err := i.Err(); err == nil || !strings.Contains(err.Error(), "failed 10 times") {
		t.Errorf("it has ended with %v", err)
	}
	exact(t, i.Counters(), i.Counters().Rows)
}

func TestStartThatFailsLeavesNothing(t *testing.T) {
	if os.Getuid() != 0 {
		t.Skip("loading BPF programs needs root")
	}
	b := module(t, "text.wasm", "", "u64", "u64")
	_, err := Start(context.Background(), Config{Bundle: b, Loader: ebpf.NewLoader(), Log: func(string) {}})
	if err == nil || !strings.Contains(err.Error(), "trivet_abi") {
		t.Errorf("a guest with another interface: %v", err)
	}
}

// TestBudgets: a module that costs too much is taken away, and says why.
func TestBudgets(t *testing.T) {
	defer func(d time.Duration) { budgetEvery = d }(budgetEvery)
	budgetEvery = 200 * time.Millisecond
	for name, budget := range map[string]modbundle.Budget{"% of its events": {Lost: 1}, "% of a CPU": {CPU: 1}} {
		b := module(t, "", "", "u32", "u32")
		b.Manifest.Budget = budget
		i := start(t, b, func([]byte) {})
		for over := false; !over; {
			burst(t, "burst-6")
			select {
			case <-i.Done():
				over = true
			default:
			}
		}
		if err := i.Err(); errs.Reason(err) != ReasonBudget || !strings.Contains(err.Error(), name) {
			t.Errorf("%+v: %v", budget, err)
		}
		exact(t, i.Counters(), i.Counters().Rows)
	}
}

// TestSampling: under overload, events stand for several.
func TestSampling(t *testing.T) {
	b := module(t, "", "", "u32", "u32")
	b.Manifest.Sample = true
	var most atomic.Uint32
	i := start(t, b, func(rows []byte) {
		for ; len(rows) > 0; rows = rows[8:] {
			most.Store(max(most.Load(), binary.NativeEndian.Uint32(rows[4:])))
		}
	})
	for most.Load() < 2 {
		burst(t, "burst-w")
	}
	if err := i.Stop(); err != nil {
		t.Fatal(err)
	}
	exact(t, i.Counters(), i.Counters().Rows)
}
