//go:build e2e

package ebpf

import (
	_ "embed"
	"fmt"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/test/kit/errtest"
	"trivet/test/kit/needs"
)

//go:embed testdata/bad.o
var badObject []byte

// badModule returns a module with the given programs from bad.o.
func badModule(programs ...modbundle.Program) *modbundle.Bundle {
	return &modbundle.Bundle{
		Manifest: &modbundle.Manifest{Name: "bad", Output: modbundle.Output{Events: "events"}, Programs: programs, Privileged: true},
		Objects:  map[string][]byte{modbundle.AnyArchitecture: badObject},
	}
}

// TestRefusals checks the reason and program name of load and attach errors. Every
// supported kernel rejects these cases.
func TestRefusals(t *testing.T) {
	needs.Root(t)
	l := NewLoader()
	for _, c := range []struct {
		program  modbundle.Program
		want     string
		wantText string
	}{
		{modbundle.Program{Name: "null_deref", Attach: modbundle.RawTracepoint, Target: "sched_process_exec"}, ReasonRejected, "invalid mem access"},
		{
			modbundle.Program{Name: "out_of_bounds", Attach: modbundle.RawTracepoint, Target: "sched_process_exec"},
			ReasonRejected, "invalid access to map value",
		},
		{
			modbundle.Program{Name: "missing_field", Attach: modbundle.BTFTracepoint, Target: "sched_process_exec"},
			"MODULE_REJECTED: this kernel lacks", "task_struct.no_such_field at bad.bpf.c:",
		},
		{modbundle.Program{Name: "fine", Attach: modbundle.Tracepoint, Target: "sched/sched_process_missing"}, ReasonTarget, "sched_process_missing"},
		{modbundle.Program{Name: "fine", Attach: modbundle.RawTracepoint, Target: "sched_process_missing"}, ReasonTarget, ""},
		{modbundle.Program{Name: "fine", Attach: modbundle.BTFTracepoint, Target: "sched_process_missing"}, ReasonTarget, "sched_process_missing"},
		{modbundle.Program{Name: "fine", Attach: modbundle.XDP, Target: "missing0"}, ReasonTarget, "missing0"},
		{
			modbundle.Program{Name: "missing", Attach: modbundle.Tracepoint, Target: "sched/sched_process_exec"},
			"FAILED_PRECONDITION: invalid module bundle", "missing",
		},
	} {
		t.Run(c.program.Name+" at "+c.program.Target, func(t *testing.T) {
			p, err := l.Load(badModule(c.program))
			if err == nil {
				err = p.Attach()
				if err2 := p.Close(); err2 != nil {
					t.Error(err2)
				}
			}
			if err == nil {
				t.Fatalf("program was attached, want reason %q", c.want)
			}
			if p := errs.From(err).Meta[metaProgram]; !errtest.Is(err, c.want) || !strings.Contains(err.Error(), c.wantText) ||
				(p != "" && p != c.program.Name) {
				t.Errorf("error = %v\nwant reason %q and text %q", err, c.want, c.wantText)
			}
			if len(err.Error()) > 4000 {
				t.Errorf("error has %d bytes, want at most 4000", len(err.Error()))
			}
		})
	}
}

// TestLongLoop checks the error for a loop that is too long to verify. On kernels
// that accept the loop, it checks the error that older kernels return instead, and
// TestBadModules in package worker checks that the CPU budget detaches it.
func TestLongLoop(t *testing.T) {
	needs.Root(t)
	p, err := NewLoader().Load(badModule(modbundle.Program{Name: "long_loop", Attach: modbundle.RawTracepoint, Target: "sched_process_exec"}))
	if err == nil {
		defer p.Close()
		log := append(make([]string, 10_000), "BPF program is too large. Processed 1000001 insn")
		err = classify("", fmt.Errorf("program long_loop: %w", &ebpf.VerifierError{Cause: unix.E2BIG, Log: log}))
	}
	if e := errs.From(err); !errtest.Is(e, "MODULE_REJECTED: too complex") || e.Meta[metaProgram] != "long_loop" ||
		!strings.Contains(err.Error(), "large") || len(err.Error()) > 4000 {
		t.Errorf("error = %v, want a short %s error for long_loop", err, "MODULE_REJECTED: too complex")
	}
}
