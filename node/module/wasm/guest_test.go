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

// What the guest does wrong when an event says so; the numbers are rows.c's.
const (
	endless = iota + 1
	trap
	beyond
	recurse
	greedy
	stopEarly
	lie
	say
)

func event(number, how uint32) []byte {
	return binary.LittleEndian.AppendUint32(binary.LittleEndian.AppendUint32(nil, number), how)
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

// flush returns the rows of a guest as pairs of numbers.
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

func TestRowsOfEvents(t *testing.T) {
	t.Parallel()
	var said []string
	g, err := compile(t, rowsProgram, 16, func(line string) { said = append(said, line) }).Start(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range [][]byte{event(1, 0), event(2, say), event(3, stopEarly), event(4, 0)} {
		if !g.Put(e) {
			t.Fatal("there is no room")
		}
	}
	got, lost, err := flush(t, g)
	// The guest adds the third event twice, as it stops behind it.
	if diff := cmp.Diff([][2]uint64{{2, 3}, {4, 13}}, got); diff != "" || lost != 0 || err != nil {
		t.Errorf("lost %d, %v; rows (-want +got):\n%s", lost, err, diff)
	}
	if !slices.Equal(said, []string{"hello"}) {
		t.Errorf("the guest has said %q", said)
	}
	var sums [][2]uint64
	if err := g.Tick(t.Context(), func(b []byte) { sums = pairs(b) }); err != nil || len(sums) != 1 || sums[0] != [2]uint64{1, 13} {
		t.Errorf("a tick gives %v, %v", sums, err)
	}
	for g.Put(event(2, 0)) {
	}
	if got, _, err := flush(t, g); err != nil || len(got) != inputSize/16 {
		t.Errorf("of a full place come %d rows, %v", len(got), err)
	}
	if g.Put(make([]byte, inputSize)) {
		t.Error("an event that does not fit is taken")
	}
}

// TestGuestsThatDoWrong lose the events that they had, and go on.
func TestGuestsThatDoWrong(t *testing.T) {
	t.Parallel()
	p := compile(t, rowsProgram, 16, nil)
	for name, c := range map[string]struct {
		how  uint32
		want string
	}{
		"endless loop":     {endless, "did not come to an end"},
		"trap":             {trap, "unreachable"},
		"beyond memory":    {beyond, "out of bounds"},
		"recursion":        {recurse, ""}, // the stack of the program ends, or that of the runtime, or the fuel
		"a lie":            {lie, "cannot be"},
		"all memory, fine": {greedy, "no error"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g, err := p.Start(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			g.Put(event(2, 0))
			g.Put(event(2, c.how))
			_, lost, err := flush(t, g)
			if c.want == "no error" {
				if err != nil || lost != 0 {
					t.Errorf("lost %d, %v", lost, err)
				}
			} else if err == nil || !strings.Contains(err.Error(), c.want) || lost != 2 {
				t.Errorf("lost %d, %v; want 2, an error about %q", lost, err, c.want)
			}
			if size := g.module.Memory().Size(); size > 16<<16 {
				t.Errorf("it has %d bytes of memory", size)
			}
			g.Put(event(4, 0))
			if rows, lost, err := flush(t, g); err != nil || lost != 0 || len(rows) != 1 {
				t.Errorf("after that it makes %v, loses %d, %v", rows, lost, err)
			}
		})
	}
}

// TestPublishedProgram: one text for each event, and memory that is never given back.
func TestPublishedProgram(t *testing.T) {
	t.Parallel()
	p := compile(t, textProgram, 8, nil)
	start := func() *Text {
		x, err := p.StartText(t.Context(), "quote")
		if err != nil {
			t.Fatal(err)
		}
		return x
	}
	x := start()
	fresh := 1
	event := []byte(strings.Repeat("e", 1000))
	for range 2000 {
		row, err := x.Row(t.Context(), event)
		if err != nil || string(row) != `"`+string(event)+`"` {
			t.Fatalf("%q, %v", row, err)
		}
		if x.Worn() {
			if err := x.Close(); err != nil {
				t.Fatal(err)
			}
			x = start()
			fresh++
		}
	}
	if fresh < 5 {
		t.Errorf("%d instances were needed for 4 MB that nobody frees", fresh)
	}
	if _, err := p.StartText(t.Context(), "nothing"); err == nil {
		t.Error("a function that is not there is called")
	}
	if _, err := p.Start(t.Context()); err == nil {
		t.Error("it passes for one with the other interface")
	}
}

func TestProgramsThatCannotRun(t *testing.T) {
	t.Parallel()
	if _, err := Compile(context.Background(), rowsProgram, Options{Pages: 1}); err == nil || !strings.Contains(err.Error(), "memory") {
		t.Errorf("more memory than it may have: %v", err)
	}
	other := slices.Clone(textProgram)
	copy(other[strings.Index(string(other), "fd_write"):], "fd_wrong")
	copy(other[strings.Index(string(other), "wasi_"):], "wasp_")
	if _, err := Compile(context.Background(), other, Options{Pages: 8}); err == nil || !strings.Contains(err.Error(), "wasp_snapshot_preview1.fd_wrong") {
		t.Errorf("a function that there is not: %v", err)
	}
}

// TestGuestsAreWhatTheirSourcesSay.
func TestGuestsAreWhatTheirSourcesSay(t *testing.T) {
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
			t.Errorf("%s.wasm is not what %s.c gives (run testdata/build.sh), %v", name, name, err)
		}
	}
}

// TestGuestsSeeNothing of the process that they run in, whatever compilers have put into them.
func TestGuestsSeeNothing(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"environ_get", "environ_sizes_get", "args_get", "fd_read", "fd_write", "path_open", "sock_accept"} {
		do, ok := host(wasi, name, nil)
		if !ok {
			t.Errorf("programs with %s do not run", name)
			continue
		}
		stack := []uint64{1, 2, 3, 4}
		do(t.Context(), nil, stack) // it has no memory to write to
		if stack[0] != wasiAbsent {
			t.Errorf("%s returns %d", name, stack[0])
		}
	}
}
