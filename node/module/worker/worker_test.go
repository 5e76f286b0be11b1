//go:build e2e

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
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"trivet/internal/module/modbundle"
	"trivet/internal/module/modpolicy"
	"trivet/modules"
	"trivet/node/module/ebpf"
	"trivet/node/module/instance"
	"trivet/rowset"
	"trivet/test/kit/bpftest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/needs"
)

func newHost(t *testing.T, process string) *Host {
	t.Helper()
	needs.Root(t)
	h := New(Config{
		Limits:  modpolicy.Limits{AllowPrivileged: true},
		Command: func() *exec.Cmd { return exec.Command(os.Args[0], process) },
		Logger:  slog.New(slog.NewTextHandler(t.Output(), nil)),
	})
	t.Cleanup(h.Close)
	return h
}

// Paths of eBPF objects, relative to the parent directory.
const burstObject, badObject, oversizedObject = "instance/testdata/burst.o", "ebpf/testdata/bad.o", "worker/testdata/oversized.o"

// bundle packs a module with one program and two u32 columns.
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

// trigger returns a function that executes a program with the given name. The test
// programs react only to specific names.
func trigger(t *testing.T, name string) func() {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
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

func TestRowsAndCounters(t *testing.T) {
	h, burst := newHost(t, workerArg), trigger(t, "burst-3")
	before := bpftest.List(t)
	var rows []uint64
	w, err := h.Start(t.Context(), open(t, bundle(t, "burst", burstObject, burstProgram, nil)), Filter{}, func(b rowset.Block) {
		for row := range b.Rows() {
			rows = append(rows, row[1].Number)
		}
	})
	if err != nil {
		t.Fatal(err)
	}
	burst()
	if counters := w.Counters(); counters.Produced != 1000 {
		t.Errorf("Counters() while running = %+v, want 1000 produced", counters)
	}
	if err := w.Stop(); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(instance.Counters{Produced: 1000, Processed: 1000, Rows: 1000}, w.Counters(),
		cmpopts.IgnoreFields(instance.Counters{}, "Watermark")); diff != "" {
		t.Errorf("Counters() mismatch (-want +got):\n%s", diff)
	}
	for i := range uint64(1000) {
		if got := rows[i]; got != i {
			t.Fatalf("row %d = %#x, want its index", i, got)
		}
	}
	bpftest.WantGone(t, before)
}

// TestCountersAfterKill checks that undelivered events count as failed and that no
// kernel objects leak.
func TestCountersAfterKill(t *testing.T) {
	h, burst := newHost(t, workerArg), trigger(t, "burst-3")
	before := bpftest.List(t)
	arrived, kill := uint64(0), make(chan struct{})
	w, err := h.Start(t.Context(), open(t, bundle(t, "burst", burstObject, burstProgram, nil)), Filter{}, func(b rowset.Block) {
		if arrived == 0 {
			close(kill)
		}
		arrived += uint64(b.Len)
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
	if err := w.Err(); !errtest.Is(err, "ABORTED: worker") || !strings.Contains(err.Error(), "killed") {
		t.Errorf("Err() = %v", err)
	}
	counters := w.Counters()
	if counters.Produced != 2000 || counters.Produced != counters.Dropped+counters.Failed+counters.Processed ||
		counters.Processed != arrived || counters.Rows != arrived {
		t.Errorf("counters %+v do not add up; received %d rows", counters, arrived)
	}
	bpftest.WantGone(t, before)
}

func TestCheck(t *testing.T) {
	h := newHost(t, workerArg)
	before := bpftest.List(t)
	for _, name := range modules.Names() {
		b, err := modules.Bundle(name)
		if err != nil {
			t.Fatal(err)
		}
		if err := h.Check(t.Context(), b, Filter{}); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	for attach, want := range map[string]string{
		"tracepoint, target: sched/sched_process_missing": ebpf.ReasonTarget, "rawTracepoint, target: sched_process_missing": ebpf.ReasonTarget,
		"uprobe, binary: /bin/true, target: missing": ebpf.ReasonTarget, "xdp, target: missing0": ebpf.ReasonTarget,
		"xdp, target: lo": "", "tcxEgress, target: lo": "", "cgroup, target: egress": "", "perf, hertz: 9": "",
	} {
		b := open(t, bundle(t, "fine", badObject, "{name: fine, attach: "+attach+"}", nil))
		if err := h.Check(t.Context(), b, Filter{}); !errtest.Is(err, want) {
			t.Errorf("%s: %v, want %q", attach, err, want)
		}
	}
	bpftest.WantGone(t, before)
}

// TestSlowStartIsEnded uses a small guest that would take minutes to compile.
func TestSlowStartIsEnded(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	err := newHost(t, workerArg).Check(ctx, open(t, bundle(t, "bomb", burstObject, burstProgram, bomb(100, 50000))), Filter{})
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Check() = %v, want %v", err, context.DeadlineExceeded)
	}
}

func TestStartWithBrokenWorker(t *testing.T) {
	h := newHost(t, workerArg)
	b := open(t, bundle(t, "burst", burstObject, burstProgram, nil))
	h.cfg.Command = func() *exec.Cmd { return exec.Command("/bin/true") }
	if _, err := h.Start(t.Context(), b, Filter{}, nil); !errtest.Is(err, "ABORTED: worker") {
		t.Errorf("Start() with a worker that exits = %v, want ABORTED: worker", err)
	}
	ctx, cancel := context.WithCancelCause(t.Context())
	h.cfg.Command = func() *exec.Cmd {
		cancel(errors.New("canceled by test"))
		return exec.Command("sleep", "1000")
	}
	if _, err := h.Start(ctx, b, Filter{}, nil); err == nil || !strings.Contains(err.Error(), "canceled by test") {
		t.Errorf("Start() with a silent worker = %v, want the cancellation cause", err)
	}
}

// bomb returns a WASM program that is very slow to compile: nested loops with many
// parameters each.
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
