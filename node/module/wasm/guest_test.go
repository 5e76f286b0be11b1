package wasm

import (
	"context"
	_ "embed"
	"encoding/binary"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

var (
	//go:embed testdata/rows.wasm
	rowsProgram []byte
	//go:embed testdata/text.wasm
	textProgram []byte
)

// Actions that an event can trigger in the guest. The values match testdata/rows.c.
const (
	endless = iota + 1
	trap
	outOfBounds
	recurse
	growMemory
	stopEarly
	invalidResult
	logLine
)

func event(number, action uint32) []byte {
	return binary.LittleEndian.AppendUint32(binary.LittleEndian.AppendUint32(nil, number), action)
}

func compile(t testing.TB, wasm []byte, pages int, log func(string)) *Program {
	t.Helper()
	p, err := Compile(t.Context(), wasm, Options{Pages: pages, Log: log})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := p.Close(); err != nil {
			t.Error(err)
		}
	})
	return p
}

// flush flushes g and decodes each row as a pair of numbers.
func flush(t testing.TB, g *Guest) (rows [][2]uint64, lost int, err error) {
	t.Helper()
	lost, err = g.Flush(t.Context(), func(b []byte) { rows = append(rows, pairs(b)...) })
	return rows, lost, err
}

func pairs(b []byte) (rows [][2]uint64) {
	for row := range slices.Chunk(b, 16) {
		rows = append(rows, [2]uint64{binary.LittleEndian.Uint64(row), binary.LittleEndian.Uint64(row[8:])})
	}
	return rows
}

func TestGuestConvertsEvents(t *testing.T) {
	t.Parallel()
	var logged []string
	g, err := compile(t, rowsProgram, 16, func(line string) { logged = append(logged, line) }).Start(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range [][]byte{event(1, 0), event(2, logLine), event(3, stopEarly), event(4, 0)} {
		if !g.Put(e) {
			t.Fatal("Put() = false, want true")
		}
	}
	got, lost, err := flush(t, g)
	// The guest adds the third event twice, because it returns without consuming it.
	if diff := cmp.Diff([][2]uint64{{2, 3}, {4, 13}}, got); diff != "" || lost != 0 || err != nil {
		t.Errorf("lost %d, %v; rows (-want +got):\n%s", lost, err, diff)
	}
	if !slices.Equal(logged, []string{"hello"}) {
		t.Errorf("guest logged %q, want hello", logged)
	}
	var sums [][2]uint64
	if err := g.Tick(t.Context(), func(b []byte) { sums = pairs(b) }); err != nil || len(sums) != 1 || sums[0] != [2]uint64{1, 13} {
		t.Errorf("Tick() = %v, %v; want [[1 13]]", sums, err)
	}
	for g.Put(event(2, 0)) {
	}
	if got, _, err := flush(t, g); err != nil || len(got) != inputSize/16 {
		t.Errorf("Flush() of a full buffer = %d rows, %v; want one row per event", len(got), err)
	}
	if g.Put(make([]byte, inputSize)) {
		t.Error("Put() accepted an oversized event")
	}
}

// TestGuestFaults checks that a fault loses one batch and leaves the guest usable.
func TestGuestFaults(t *testing.T) {
	t.Parallel()
	p := compile(t, rowsProgram, 16, nil)
	for name, c := range map[string]struct {
		action uint32
		want   string
	}{
		"endless loop":     {endless, "exceeded the instruction limit"},
		"trap":             {trap, "unreachable"},
		"invalid address":  {outOfBounds, "out of bounds"},
		"recursion":        {recurse, ""}, // may exhaust the guest stack, the runtime stack or the fuel
		"invalid result":   {invalidResult, "invalid trivet_batch result"},
		"memory exhausted": {growMemory, "no error"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g, err := p.Start(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			g.Put(event(2, 0))
			g.Put(event(2, c.action))
			_, lost, err := flush(t, g)
			if c.want == "no error" {
				if err != nil || lost != 0 {
					t.Errorf("Flush() = %d, %v; want 0, nil", lost, err)
				}
			} else if err == nil || !strings.Contains(err.Error(), c.want) || lost != 2 {
				t.Errorf("Flush() = %d, %v; want 2 and an error containing %q", lost, err, c.want)
			}
			if size := g.module.Memory().Size(); size > 16<<16 {
				t.Errorf("guest memory = %d bytes, want at most 16 pages", size)
			}
			g.Put(event(4, 0))
			if rows, lost, err := flush(t, g); err != nil || lost != 0 || len(rows) != 1 {
				t.Errorf("Flush() after the fault: rows %v, lost %d, error %v; want one row", rows, lost, err)
			}
		})
	}
}

// TestTricorderGuest runs a guest that leaks memory on every event.
func TestTricorderGuest(t *testing.T) {
	t.Parallel()
	p := compile(t, textProgram, 8, nil)
	start := func() *Text {
		guest, err := p.StartText(t.Context(), "quote")
		if err != nil {
			t.Fatal(err)
		}
		return guest
	}
	guest := start()
	instances := 1
	event := []byte(strings.Repeat("e", 1000))
	for range 2000 {
		row, err := guest.Row(t.Context(), event)
		if err != nil || string(row) != `"`+string(event)+`"` {
			t.Fatalf("Row() = %q, %v; want the quoted event", row, err)
		}
		if guest.LowOnMemory() {
			if err := guest.Close(); err != nil {
				t.Fatal(err)
			}
			guest = start()
			instances++
		}
	}
	if instances < 5 {
		t.Errorf("used %d instances while leaking 4 MB, want at least 5", instances)
	}
	if _, err := p.StartText(t.Context(), "nothing"); err == nil {
		t.Error("StartText() succeeded with an unknown function")
	}
	if _, err := p.Start(t.Context()); err == nil {
		t.Error("Start() accepted a guest with the Tricorder ABI")
	}
}

func TestCompileErrors(t *testing.T) {
	t.Parallel()
	if _, err := Compile(context.Background(), rowsProgram, Options{Pages: 1}); err == nil || !strings.Contains(err.Error(), "memory") {
		t.Errorf("Compile() with too few pages = %v, want a memory error", err)
	}
	other := slices.Clone(textProgram)
	copy(other[strings.Index(string(other), "fd_write"):], "fd_wrong")
	copy(other[strings.Index(string(other), "wasi_"):], "wasp_")
	if _, err := Compile(context.Background(), other, Options{Pages: 8}); err == nil || !strings.Contains(err.Error(), "wasp_snapshot_preview1.fd_wrong") {
		t.Errorf("Compile() = %v, want an unsupported import error", err)
	}
}

func TestBinariesMatchSources(t *testing.T) {
	t.Parallel()
	for _, tool := range []string{"clang-14", "wasm-ld-14"} {
		if _, err := exec.LookPath(tool); err != nil {
			t.Skipf("%s is not installed", tool)
		}
	}
	dir := t.TempDir()
	if out, err := exec.Command("sh", "testdata/build.sh", dir).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	for name, want := range map[string][]byte{"rows": rowsProgram, "text": textProgram} {
		if got, err := os.ReadFile(dir + "/" + name + ".wasm"); err != nil || !slices.Equal(got, want) {
			t.Errorf("%s.wasm does not match %s.c; run testdata/build.sh (read error: %v)", name, name, err)
		}
	}
}

func TestWASIReturnsENOSYS(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"environ_get", "environ_sizes_get", "args_get", "fd_read", "fd_write", "path_open", "sock_accept"} {
		fn, ok := hostFunction(wasiModule, name, nil)
		if !ok {
			t.Errorf("WASI import %s is not provided", name)
			continue
		}
		stack := []uint64{1, 2, 3, 4}
		fn(t.Context(), nil, stack) // panics if the function accesses guest memory
		if stack[0] != wasiENOSYS {
			t.Errorf("%s() = %d, want ENOSYS", name, stack[0])
		}
	}
}
