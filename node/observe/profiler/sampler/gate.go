//go:build linux

package sampler

import (
	"errors"
	"fmt"
	"unsafe"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"golang.org/x/sys/unix"
)

const (
	// maxAdmitted is above the processes of all recordings together.
	maxAdmitted = 1 << 16
	// maxSkipped exceeds the samples that 128 CPUs take between two reports.
	maxSkipped = 1 << 13
)

// A thread is the key under which the gate counts the samples that it does not pass on.
type thread struct {
	PID     uint32
	Command [16]byte
}

// A gate takes the samples. It lasts as long as the process.
type gate struct {
	// admitted is the set of PIDs whose samples go to the program in next. It is safe for
	// concurrent use, unlike the other fields.
	admitted, next, skipped *ebpf.Map
	program                 *ebpf.Program
	hertz                   int
	timers                  []int // one perf event for each online CPU

	threads []thread
	counts  []uint32
}

func newGate(unwinder *ebpf.Program) (*gate, error) {
	g := &gate{threads: make([]thread, maxSkipped), counts: make([]uint32, maxSkipped)}
	var failed [3]error
	g.admitted, failed[0] = ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.Hash, KeySize: 4, ValueSize: 1, MaxEntries: maxAdmitted})
	g.skipped, failed[1] = ebpf.NewMap(&ebpf.MapSpec{
		Type: ebpf.Hash, KeySize: uint32(unsafe.Sizeof(thread{})), ValueSize: 4, MaxEntries: maxSkipped,
	})
	g.next, failed[2] = ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 1})
	err := errors.Join(failed[:]...)
	if err == nil {
		g.program, err = ebpf.NewProgram(&ebpf.ProgramSpec{
			Name: "trivet_profile", Type: ebpf.PerfEvent, License: "GPL", Instructions: g.assemble(),
		})
	}
	if err != nil {
		return nil, fmt.Errorf("load sampling program: %w", err)
	}
	return g, g.next.Put(uint32(0), unwinder)
}

func (g *gate) assemble() asm.Instructions {
	// The stack holds a thread and a count.
	const pid, command, count = -24, -20, -4
	address := func(r asm.Register, offset int32) asm.Instructions {
		return asm.Instructions{asm.Mov.Reg(r, asm.RFP), asm.Add.Imm(r, offset)}
	}
	var p asm.Instructions
	add := func(instructions ...asm.Instruction) { p = append(p, instructions...) }

	add(asm.Mov.Reg(asm.R6, asm.R1), asm.FnGetCurrentPidTgid.Call(), asm.RSh.Imm(asm.R0, 32))
	add(asm.JEq.Imm(asm.R0, 0, "exit"), asm.StoreMem(asm.RFP, pid, asm.R0, asm.Word)) // PID 0 is idle

	// Pass on the sample if the process is admitted. A tail call does not return.
	add(address(asm.R2, pid)...)
	add(asm.LoadMapPtr(asm.R1, g.admitted.FD()), asm.FnMapLookupElem.Call(), asm.JEq.Imm(asm.R0, 0, "skip"))
	add(asm.Mov.Reg(asm.R1, asm.R6), asm.LoadMapPtr(asm.R2, g.next.FD()), asm.Mov.Imm(asm.R3, 0), asm.FnTailCall.Call())

	// Otherwise increment the count of the thread,
	add(asm.Mov.Imm(asm.R2, int32(len(thread{}.Command))).WithSymbol("skip"))
	add(address(asm.R1, command)...)
	add(asm.FnGetCurrentComm.Call())
	add(address(asm.R2, pid)...)
	add(asm.LoadMapPtr(asm.R1, g.skipped.FD()), asm.FnMapLookupElem.Call(), asm.JEq.Imm(asm.R0, 0, "first"))
	add(asm.Mov.Imm(asm.R1, 1), asm.StoreXAdd(asm.R0, asm.R1, asm.Word), asm.Ja.Label("exit"))

	// or set it to 1.
	add(asm.StoreImm(asm.RFP, count, 1, asm.Word).WithSymbol("first"))
	add(address(asm.R2, pid)...)
	add(address(asm.R3, count)...)
	add(asm.LoadMapPtr(asm.R1, g.skipped.FD()), asm.Mov.Imm(asm.R4, unix.BPF_ANY), asm.FnMapUpdateElem.Call())

	add(asm.Mov.Imm(asm.R0, 0).WithSymbol("exit"), asm.Return())
	return p
}

// setRate samples each CPU at the given rate, or stops sampling if it is 0.
func (g *gate) setRate(hertz int) error {
	if hertz == g.hertz {
		return nil
	}
	for _, fd := range g.timers {
		unix.Close(fd)
	}
	g.hertz, g.timers = hertz, nil
	cpus, err := ebpf.PossibleCPU()
	if hertz == 0 || err != nil {
		return err
	}
	attr := &unix.PerfEventAttr{
		Type:   unix.PERF_TYPE_SOFTWARE,
		Config: unix.PERF_COUNT_SW_CPU_CLOCK,
		Bits:   unix.PerfBitFreq,
		Sample: uint64(hertz),
	}
	for cpu := range cpus {
		fd, err := unix.PerfEventOpen(attr, -1, cpu, -1, unix.PERF_FLAG_FD_CLOEXEC)
		if errors.Is(err, unix.ENODEV) {
			continue // offline
		}
		if err == nil {
			g.timers = append(g.timers, fd)
			err = unix.IoctlSetInt(fd, unix.PERF_EVENT_IOC_SET_BPF, g.program.FD())
		}
		if err != nil {
			return fmt.Errorf("sample CPU %d: %w", cpu, err)
		}
	}
	return nil
}

// takeSkipped visits and resets the counts. It reports whether some may not have fit.
func (g *gate) takeSkipped(visit func(t thread, count uint32)) (full bool, err error) {
	n, err := g.skipped.BatchLookupAndDelete(new(ebpf.MapBatchCursor), g.threads, g.counts, nil)
	if err != nil && !errors.Is(err, ebpf.ErrKeyNotExist) {
		return false, fmt.Errorf("read sample counts: %w", err)
	}
	for i := range n {
		visit(g.threads[i], g.counts[i])
	}
	return n == maxSkipped, nil
}
