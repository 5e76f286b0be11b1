package worker

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.uber.org/goleak"

	"trivet/internal/bpftest"
	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/modules"
	"trivet/node/module/ebpf"
	"trivet/node/module/instance"
)

// inside makes the test binary the process of a module, hurried one with a second to start.
const inside, hurried = "module", "hurried-module"

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && (os.Args[1] == inside || os.Args[1] == hurried) {
		if os.Args[1] == hurried {
			cpuToStart = 1
		}
		if err := Run(context.Background(), os.NewFile(3, "host")); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		os.Exit(0)
	}
	goleak.VerifyTestMain(m)
}

func host(t *testing.T, process string) *Host {
	t.Helper()
	if os.Getuid() != 0 {
		t.Skip("loading BPF programs needs root")
	}
	h := New(Config{
		Command: func() *exec.Cmd { return exec.Command(os.Args[0], process) },
		Logger:  slog.New(slog.NewTextHandler(t.Output(), nil)),
	})
	t.Cleanup(h.Close)
	return h
}

// Objects for the kernel, most of them of other packages' tests.
const burstObject, badObject, hungryObject = "instance/testdata/burst.o", "ebpf/testdata/bad.o", "worker/testdata/hungry.o"

// bundle packs a module of one program, whose events are two u32.
func bundle(t *testing.T, name, object, program string, wasm []byte) []byte {
	t.Helper()
	compiled, err := os.ReadFile(filepath.Join("..", object))
	if err != nil {
		t.Fatal(err)
	}
	b := &modbundle.Bundle{Objects: map[string][]byte{modbundle.AnyArchitecture: compiled}, Wasm: wasm, Source: fmt.Appendf(nil, `name: %s
version: "1"
privileged: true
programs: [%s]
events: events
columns: [{name: number, type: u32}, {name: how, type: u32}]
`, name, program)}
	raw, err := b.Pack()
	if err != nil {
		t.Fatal(err)
	}
	return raw
}

// burster returns what has burst.o write 1000 events.
func burster(t *testing.T) func() {
	t.Helper()
	path := filepath.Join(t.TempDir(), "burst-3")
	if err := os.Symlink("/bin/true", path); err != nil {
		t.Fatal(err)
	}
	return func() {
		if err := exec.Command(path).Run(); err != nil {
			t.Error(err)
		}
	}
}

const burstProgram = "{name: burst, attach: btfTracepoint, target: sched_process_exec}"

func open(t *testing.T, raw []byte) *modbundle.Bundle {
	t.Helper()
	b, err := modbundle.Open(raw)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// TestRowsComeAsTheyWereWritten, all of them, and the ledger is that of the other process.
func TestRowsComeAsTheyWereWritten(t *testing.T) {
	h, burst := host(t, inside), burster(t)
	before := bpftest.List(t)
	var rows []byte
	w, err := h.Start(t.Context(), open(t, bundle(t, "burst", burstObject, burstProgram, nil)), func(b []byte) { rows = append(rows, b...) })
	if err != nil {
		t.Fatal(err)
	}
	burst()
	if l := w.Counters(); l.Produced != 1000 {
		t.Errorf("while it runs: %+v", l)
	}
	if err := w.Stop(); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(instance.Counters{Produced: 1000, Processed: 1000, Rows: 1000}, w.Counters()); diff != "" {
		t.Errorf("the ledger (-want +got):\n%s", diff)
	}
	for i := range uint64(1000) {
		if got := binary.NativeEndian.Uint64(rows[8*i:]); got != i { // number, and zero
			t.Fatalf("row %d is %#x", i, got)
		}
	}
	bpftest.WantGone(t, before)
}

// TestLedgerOfTheKilled: what a process has not handed over when it is killed counts as lost, and
// nothing of it stays.
func TestLedgerOfTheKilled(t *testing.T) {
	h, burst := host(t, inside), burster(t)
	before := bpftest.List(t)
	arrived, kill := uint64(0), make(chan struct{})
	w, err := h.Start(t.Context(), open(t, bundle(t, "burst", burstObject, burstProgram, nil)), func(b []byte) {
		if arrived == 0 {
			close(kill)
		}
		arrived += uint64(len(b) / 8)
	})
	if err != nil {
		t.Fatal(err)
	}
	burst()
	<-kill
	burst()
	if err := w.cmd.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	<-w.Done()
	if err := w.Err(); errs.Reason(err) != ReasonDied || !strings.Contains(err.Error(), "killed") {
		t.Errorf("it has ended with %v", err)
	}
	l := w.Counters()
	if l.Produced != 2000 || l.Produced != l.Dropped+l.Failed+l.Processed || l.Processed != arrived || l.Rows != arrived {
		t.Errorf("%+v; %d rows have arrived", l, arrived)
	}
	bpftest.WantGone(t, before)
}

// TestCheckLeavesNothing, and runs nothing.
func TestCheckLeavesNothing(t *testing.T) {
	h := host(t, inside)
	before := bpftest.List(t)
	for _, name := range modules.Names() {
		b, err := modules.Bundle(name)
		if err != nil {
			t.Fatal(err)
		}
		if err := h.Check(t.Context(), b); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	for attach, want := range map[string]string{
		"tracepoint, target: sched/sched_process_lunch": ebpf.ReasonTarget, "rawTracepoint, target: sched_process_lunch": ebpf.ReasonTarget,
		"uprobe, binary: /bin/true, target: lunch": ebpf.ReasonTarget, "xdp, target: lunch0": ebpf.ReasonTarget,
		"xdp, target: lo": "", "tcxEgress, target: lo": "", "cgroup, target: egress": "", "perf, hertz: 9": "",
	} {
		b := open(t, bundle(t, "fine", badObject, "{name: fine, attach: "+attach+"}", nil))
		if err := h.Check(t.Context(), b); errs.Reason(err) != want {
			t.Errorf("%s: %v, want %q", attach, err, want)
		}
	}
	bpftest.WantGone(t, before)
}

// TestBombsAreStoppedInTime: a guest of some KB can keep compilers busy for minutes.
func TestBombsAreStoppedInTime(t *testing.T) {
	err := host(t, hurried).Check(t.Context(), open(t, bundle(t, "bomb", burstObject, burstProgram, bomb(100, 50000))))
	if errs.Reason(err) != ReasonTooSlow {
		t.Errorf("%v", err)
	}
}

// TestNobodyWaitsForAProcessThatIsNone.
func TestNobodyWaitsForAProcessThatIsNone(t *testing.T) {
	h := host(t, inside)
	b := open(t, bundle(t, "burst", burstObject, burstProgram, nil))
	h.cfg.Command = func() *exec.Cmd { return exec.Command("/bin/true") }
	if _, err := h.Start(t.Context(), b, nil); errs.Reason(err) != ReasonDied {
		t.Errorf("one that ends: %v", err)
	}
	h.cfg.Command = func() *exec.Cmd { return exec.Command("sleep", "1000") }
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(errors.New("enough"))
	if _, err := h.Start(ctx, b, nil); err == nil || !strings.Contains(err.Error(), "enough") {
		t.Errorf("one that never answers: %v", err)
	}
}

// bomb is a WebAssembly program of some KB that keeps compilers busy: loops
// in each other, each with so many parameters.
func bomb(parameters, loops int) []byte {
	const i32, constant, loop, drop, end = 0x7f, 0x41, 0x03, 0x1a, 0x0b
	number := func(n int) []byte { return binary.AppendUvarint(nil, uint64(n)) }
	section := func(id byte, parts ...[]byte) []byte {
		body := slices.Concat(parts...)
		return slices.Concat([]byte{id}, number(len(body)), body)
	}
	many := slices.Concat(number(parameters), bytes.Repeat([]byte{i32}, parameters))
	code := slices.Concat([]byte{0}, bytes.Repeat([]byte{constant, 0}, parameters), bytes.Repeat([]byte{loop, 1}, loops),
		bytes.Repeat([]byte{end}, loops), bytes.Repeat([]byte{drop}, parameters), []byte{end})
	return slices.Concat([]byte("\x00asm\x01\x00\x00\x00"),
		section(1, []byte{2, 0x60, 0, 0, 0x60}, many, many), section(3, []byte{1, 0}), section(5, []byte{1, 0, 1}),
		section(7, []byte{1, 6}, []byte("memory"), []byte{2, 0}), section(10, []byte{1}, number(len(code)), code))
}
