package fuel

import (
	"context"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/tetratelabs/wazero"
	"github.com/tetratelabs/wazero/api"
)

// assemble returns a program with two pages of memory, one global, and function 0,
// exported as run(i64) i64, with the given code.
func assemble(code ...byte) []byte {
	section := func(id byte, body ...byte) []byte { return appendSection(nil, id, body) }
	body := slices.Concat([]byte{1, 1, typeI32}, code, []byte{opEnd}) // local 1 is an i32
	return slices.Concat(header,
		section(typeSection, 1, 0x60, 1, typeI64, 1, typeI64),
		section(functionSection, 1, 0),
		section(tableSection, 1, typeFuncRef, 0, 0),
		section(memorySection, 1, 0, 2),
		section(globalSection, 1, typeI64, mutable, opI64Const, 7, opEnd),
		section(exportSection, slices.Concat([]byte{1, 3}, []byte("run"), []byte{kindFunction, 0})...),
		section(codeSection, slices.Concat(appendU32([]byte{1}, uint32(len(body))), body)...))
}

const (
	i64Add   = 0x7c
	i64Eqz   = 0x50
	i32Wrap  = 0xa7
	i64Load  = 0x29
	i64Store = 0x37
)

// sum adds the numbers from its argument down to 1 to the value at address 0.
var sum = assemble(
	opBlock, emptyBlock, opLoop, emptyBlock,
	opLocalGet, 0, i64Eqz, opBrIf, 1,
	opI32Const, 0, opI32Const, 0, i64Load, 3, 0, opLocalGet, 0, i64Add, i64Store, 3, 0,
	opLocalGet, 0, opI64Const, 1, opI64Sub, 0x21, 0,
	opBr, 0, opEnd, opEnd,
	opI32Const, 0, i64Load, 3, 0)

// tree computes 2^n by binary recursion, without a loop.
var tree = assemble(
	opLocalGet, 0, i64Eqz, opIf, typeI64, opI64Const, 1, opElse,
	opLocalGet, 0, opI64Const, 1, opI64Sub, opCall, 0,
	opLocalGet, 0, opI64Const, 1, opI64Sub, opCall, 0,
	i64Add, opEnd)

// fill runs memory.fill on n bytes.
var fill = assemble(
	opI32Const, 0, opI32Const, 5, opLocalGet, 0, i32Wrap, opMisc, miscMemoryFill, 0,
	opI32Const, 0, i64Load, 3, 0)

type guest struct {
	run  api.Function
	fuel api.MutableGlobal
}

func start(t testing.TB, program []byte) *guest {
	t.Helper()
	return startWith(t, wazero.NewRuntimeConfig(), program)
}

func startWith(t testing.TB, config wazero.RuntimeConfig, program []byte) *guest {
	t.Helper()
	metered, _, err := Meter(program, 0)
	if err != nil {
		t.Fatal(err)
	}
	rt := wazero.NewRuntimeWithConfig(t.Context(), config)
	t.Cleanup(func() { _ = rt.Close(context.WithoutCancel(t.Context())) })
	m, err := rt.Instantiate(t.Context(), metered)
	if err != nil {
		t.Fatal(err)
	}
	return &guest{m.ExportedFunction("run"), m.ExportedGlobal(Global).(api.MutableGlobal)}
}

// call returns the result of run(arg) and the fuel consumed.
func (g *guest) call(t testing.TB, arg, fuel uint64) (got uint64, used int64, err error) {
	t.Helper()
	g.fuel.Set(fuel)
	out, err := g.run.Call(t.Context(), arg)
	if err == nil {
		got = out[0]
	}
	return got, int64(fuel - g.fuel.Get()), err
}

// TestCost checks that metering preserves results, and that the cost is
// deterministic and proportional to the work.
func TestCost(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name                 string
		program              []byte
		small, large         uint64
		wantSmall, wantLarge uint64
		// minRatio and maxRatio bound cost(large) / cost(small).
		minRatio, maxRatio float64
	}{
		{"loop", sum, 100, 1000, 5050, 5050 + 500500, 9, 11},
		{"recursion", tree, 5, 10, 32, 1024, 30, 34},
		{"memory", fill, 1 << 10, 1 << 16, 0x0505050505050505, 0x0505050505050505, 40, 64},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			const plenty = 1 << 40
			g := start(t, c.program)
			small, smallCost, err := g.call(t, c.small, plenty)
			if err != nil || small != c.wantSmall {
				t.Fatalf("run(%d) = %d, %v; want %d", c.small, small, err, c.wantSmall)
			}
			large, largeCost, err := g.call(t, c.large, plenty)
			if err != nil || large != c.wantLarge {
				t.Fatalf("run(%d) = %d, %v; want %d", c.large, large, err, c.wantLarge)
			}
			if ratio := float64(largeCost) / float64(smallCost); ratio < c.minRatio || ratio > c.maxRatio {
				t.Errorf("cost of run(%d) = %d and run(%d) = %d; ratio is out of range", c.small, smallCost, c.large, largeCost)
			}
			if _, again, _ := start(t, c.program).call(t, c.small, plenty); again != smallCost {
				t.Errorf("cost of run(%d) = %d, then %d; want equal", c.small, smallCost, again)
			}
		})
	}
}

// TestSwitchCost checks that only the executed cases of a br_table are charged.
func TestSwitchCost(t *testing.T) {
	t.Parallel()
	const nop, long = 0x01, 1000
	g := start(t, assemble(slices.Concat(
		[]byte{opLoop, emptyBlock, opBlock, emptyBlock, opBlock, emptyBlock, opLocalGet, 0, i32Wrap, opBrTable, 2, 0, 1, 2, opEnd},
		slices.Repeat([]byte{nop}, long),
		[]byte{opEnd, opEnd, opLocalGet, 0})...))
	if _, cost, err := g.call(t, 0, 10*long); err != nil || cost < long {
		t.Errorf("cost of the long case = %d, %v; want at least %d", cost, err, long)
	}
	if _, cost, err := g.call(t, 1, 10*long); err != nil || cost > 20 {
		t.Errorf("cost of the empty case = %d, %v; want at most 20", cost, err)
	}
	if _, _, err := g.call(t, 2, 10*long); err == nil {
		t.Error("the endless case returned")
	}
}

// TestOutOfFuel checks that an exhausted guest traps, keeps its memory and can be
// called again.
func TestOutOfFuel(t *testing.T) {
	t.Parallel()
	const fuel = 100_000
	for name, program := range map[string][]byte{
		"endless loop": assemble(opLoop, emptyBlock, opBr, 0, opEnd, opUnreachable),
		"loop":         sum,
		// A scanner that took the constant for instructions would see the end of the function.
		"loop after a vector": assemble(slices.Concat([]byte{opVector, vectorConst}, slices.Repeat([]byte{opEnd}, vectorBytes),
			[]byte{opLoop, emptyBlock, opBr, 0, opEnd, opUnreachable})...),
		"recursion": tree,
		"memory": assemble(opLoop, emptyBlock, opI32Const, 0, opI32Const, 5, opI32Const, 0x80, 0x80, 4, opMisc, miscMemoryFill, 0,
			opBr, 0, opEnd, opUnreachable),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := start(t, program)
			_, used, err := g.call(t, 1<<40, fuel)
			if err == nil || int64(g.fuel.Get()) >= 0 || used > 2*fuel {
				t.Errorf("error = %v after using %d of %d fuel, want a trap near the limit", err, used, fuel)
			}
		})
	}
	g := start(t, sum)
	if _, _, err := g.call(t, 1<<40, fuel); err == nil {
		t.Fatal("call succeeded, want a trap")
	}
	before, _, err := g.call(t, 0, fuel) // returns the partial sum
	if err != nil || before == 0 {
		t.Fatalf("partial sum = %d, %v; want non-zero", before, err)
	}
	if after, _, err := g.call(t, 4, fuel); err != nil || after != before+10 {
		t.Errorf("run(4) = %d, want %d + 10 (error: %v)", after, before, err)
	}
}

func TestTableStopsGrowing(t *testing.T) {
	t.Parallel()
	g := start(t, assemble(opRefNull, typeFuncRef, opLocalGet, 0, i32Wrap, opMisc, miscTableGrow, 0, opI64ExtendU))
	for _, c := range [][2]uint64{{maxTable, 0}, {1, math.MaxUint32}} {
		if got, _, err := g.call(t, c[0], 2*runtimeCost); got != c[1] || err != nil {
			t.Errorf("table.grow(%d) = %d, %v; want %d", c[0], got, err, c[1])
		}
	}
}

// TestMeterRejects covers unsupported features and attempts to tamper with the
// meter.
func TestMeterRejects(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name    string
		program []byte
		want    string
	}{
		{"writes fuel global", assemble(opI64Const, 0, opGlobalSet, 1, opLocalGet, 0), "global"},
		{"reads meter local", assemble(opLocalGet, 2), "local variable"},
		{"relaxed vectors", assemble(opVector, 0x80, 2), "relaxed SIMD"},
		{"threads", assemble(opAtomic, 0), "threads"},
		{"tail calls", assemble(0x12, 0), "tail calls"},
		{"exceptions", slices.Concat(header, appendSection(nil, tagSection, []byte{0})), "exception handling"},
		{"memory64", slices.Concat(header, appendSection(nil, memorySection, []byte{1, 4, 0})), "64-bit"},
		{"truncated", sum[:len(sum)-9], "truncated"},
		{"4 GiB of data", slices.Concat(header, appendSection(nil, dataSection, appendU32([]byte{1, 1}, math.MaxUint32))), "truncated"},
		{"missing function", assemble(opCall, 1), "function index"},
		{"missing block type", assemble(opBlock, 1, opEnd), "type index"},
		{"missing import type", slices.Concat(header, appendSection(nil, importSection, []byte{1, 0, 0, kindFunction, 0})), "type index"},
		{"bad header", []byte("#!/bin/sh"), "not a WebAssembly"},
		{"oversized table", slices.Concat(header, appendSection(nil, tableSection, appendU32([]byte{1, typeFuncRef, 0}, maxTable+1))), "entries"},
		{"reserved export name", slices.Concat(header, appendSection(nil, exportSection,
			slices.Concat([]byte{1, byte(len(Global))}, []byte(Global), []byte{kindFunction, 0}))), "exports"},
		{"sections out of order", slices.Concat(header, appendSection(nil, exportSection, []byte{0}), appendSection(nil, typeSection, []byte{0})), "order"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			if _, _, err := Meter(c.program, 0); err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("error = %v, want it to contain %q", err, c.want)
			}
		})
	}
}

// A byte at the end of the export section could become the length of the name that the meter appends.
func TestTrailingBytes(t *testing.T) {
	t.Parallel()
	for id := byte(typeSection); id <= dataCountSection; id++ {
		program := slices.Concat(header, appendSection(nil, id, []byte{0, byte(len(Global) + 1)}))
		if _, _, err := Meter(program, 0); err == nil || !strings.Contains(err.Error(), sectionNames[id]+" section has trailing bytes") {
			t.Errorf("section %d: error = %v, want trailing bytes", id, err)
		}
	}
}

// stripCustomSections removes custom sections, which can make the runtime allocate
// without limit.
func stripCustomSections(program []byte) []byte {
	out := slices.Clone(header)
	for r := (reader{b: program[len(header):]}); len(r.b) > 0; {
		if id, body := r.byte(), r.bytes(r.count()); id != customSection {
			out = appendSection(out, id, body)
		}
	}
	return out
}

// FuzzMeter checks that Meter does not panic and keeps valid programs valid.
func FuzzMeter(f *testing.F) {
	for _, p := range [][]byte{sum, tree, fill, header} {
		f.Add(p)
	}
	ctx := context.Background()
	rt := wazero.NewRuntimeWithConfig(ctx, wazero.NewRuntimeConfigInterpreter().WithMemoryLimitPages(16))
	f.Cleanup(func() { _ = rt.Close(ctx) })
	f.Fuzz(func(t *testing.T, program []byte) {
		metered, _, err := Meter(program, 1)
		if err != nil {
			return
		}
		compile := func(p []byte) error {
			m, err := rt.CompileModule(ctx, p)
			if err == nil {
				_ = m.Close(ctx)
			}
			return err
		}
		if err := compile(metered); err != nil && compile(stripCustomSections(program)) == nil {
			t.Errorf("valid program %x became invalid program %x: %v", program, metered, err)
		}
	})
}
