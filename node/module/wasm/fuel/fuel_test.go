package fuel

import (
	"context"
	"slices"
	"strings"
	"testing"

	"github.com/tetratelabs/wazero"
	"github.com/tetratelabs/wazero/api"
)

// assembled makes a program with one function, run: i64 → i64, which can call itself as
// number 0, a memory of 2 pages and one global of its own.
func assembled(code ...byte) []byte {
	section := func(id byte, body ...byte) []byte { return appendSection(nil, id, body) }
	body := slices.Concat([]byte{1, 1, typeI32}, code, []byte{opEnd}) // local 1 is an i32
	return slices.Concat(header,
		section(typeSection, 1, 0x60, 1, typeI64, 1, typeI64),
		section(functionSection, 1, 0),
		section(5, 1, 0, 2),
		section(globalSection, 1, typeI64, mutable, opI64Const, 7, opEnd),
		section(exportSection, slices.Concat([]byte{1, 3}, []byte("run"), []byte{kindFunction, 0})...),
		section(codeSection, slices.Concat(appendU32([]byte{1}, uint32(len(body))), body)...))
}

const (
	i64Add  = 0x7c
	i64Eqz  = 0x50
	i32Wrap = 0xa7
	i64Load = 0x29
	i64Save = 0x37
)

// sum adds the numbers from its argument down to 1, and leaves the result at address 0.
var sum = assembled(
	opBlock, emptyBlock, opLoop, emptyBlock,
	opLocalGet, 0, i64Eqz, opBrIf, 1,
	opI32Const, 0, opI32Const, 0, i64Load, 3, 0, opLocalGet, 0, i64Add, i64Save, 3, 0,
	opLocalGet, 0, opI64Const, 1, opI64Sub, 0x21, 0,
	opBr, 0, opEnd, opEnd,
	opI32Const, 0, i64Load, 3, 0)

// tree calls itself twice with one less, without a loop.
var tree = assembled(
	opLocalGet, 0, i64Eqz, opIf, typeI64, opI64Const, 1, opElse,
	opLocalGet, 0, opI64Const, 1, opI64Sub, opCall, 0,
	opLocalGet, 0, opI64Const, 1, opI64Sub, opCall, 0,
	i64Add, opEnd)

// fill writes as many bytes as it is told.
var fill = assembled(
	opI32Const, 0, opI32Const, 5, opLocalGet, 0, i32Wrap, opMore, moreMemoryFill, 0,
	opI32Const, 0, i64Load, 3, 0)

type guest struct {
	run  api.Function
	fuel api.MutableGlobal
}

func start(t testing.TB, program []byte) *guest {
	t.Helper()
	metered, err := Meter(program, 0)
	if err != nil {
		t.Fatal(err)
	}
	rt := wazero.NewRuntime(t.Context())
	t.Cleanup(func() { _ = rt.Close(context.WithoutCancel(t.Context())) })
	m, err := rt.Instantiate(t.Context(), metered)
	if err != nil {
		t.Fatal(err)
	}
	return &guest{m.ExportedFunction("run"), m.ExportedGlobal(Global).(api.MutableGlobal)}
}

// call returns what run does, and what it has used of the fuel.
func (g *guest) call(t testing.TB, arg, fuel uint64) (got uint64, used int64, err error) {
	t.Helper()
	g.fuel.Set(fuel)
	out, err := g.run.Call(t.Context(), arg)
	if err == nil {
		got = out[0]
	}
	return got, int64(fuel - g.fuel.Get()), err
}

// TestWorkIsCounted: what a program does costs the same each time and more if it is
// more, and does not change.
func TestWorkIsCounted(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name              string
		program           []byte
		few, many         uint64
		wantFew, wantMany uint64
		// least and most are the ratio of the costs.
		least, most float64
	}{
		{"loop", sum, 100, 1000, 5050, 5050 + 500500, 9, 11},
		{"recursion", tree, 5, 10, 32, 1024, 30, 34},
		{"memory", fill, 1 << 10, 1 << 16, 0x0505050505050505, 0x0505050505050505, 40, 64},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			const plenty = 1 << 40
			g := start(t, c.program)
			few, cheap, err := g.call(t, c.few, plenty)
			if err != nil || few != c.wantFew {
				t.Fatalf("run(%d) = %d, %v; want %d", c.few, few, err, c.wantFew)
			}
			many, dear, err := g.call(t, c.many, plenty)
			if err != nil || many != c.wantMany {
				t.Fatalf("run(%d) = %d, %v; want %d", c.many, many, err, c.wantMany)
			}
			if ratio := float64(dear) / float64(cheap); ratio < c.least || ratio > c.most {
				t.Errorf("run(%d) costs %d, run(%d) %d", c.few, cheap, c.many, dear)
			}
			if _, again, _ := start(t, c.program).call(t, c.few, plenty); again != cheap {
				t.Errorf("run(%d) costs %d, another time %d", c.few, cheap, again)
			}
		})
	}
}

// TestWorkIsStopped: the program is, and not what it has done; it can be called again.
func TestWorkIsStopped(t *testing.T) {
	t.Parallel()
	const fuel = 100_000
	for name, program := range map[string][]byte{
		"endless loop": assembled(opLoop, emptyBlock, opBr, 0, opEnd, opUnreachable),
		"loop":         sum,
		"recursion":    tree,
		"memory":       assembled(opLoop, emptyBlock, opI32Const, 0, opI32Const, 5, opI32Const, 0x80, 0x80, 4, opMore, moreMemoryFill, 0, opBr, 0, opEnd, opUnreachable),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := start(t, program)
			_, used, err := g.call(t, 1<<40, fuel)
			if err == nil || int64(g.fuel.Get()) >= 0 || used > 2*fuel {
				t.Errorf("stopped with %v, after %d of %d", err, used, fuel)
			}
		})
	}
	g := start(t, sum)
	if _, _, err := g.call(t, 1<<40, fuel); err == nil {
		t.Fatal("was not stopped")
	}
	before, _, err := g.call(t, 0, fuel) // reads what is there
	if err != nil || before == 0 {
		t.Fatalf("what it had is %d, %v", before, err)
	}
	if after, _, err := g.call(t, 4, fuel); err != nil || after != before+10 {
		t.Errorf("goes on with %d after %d, %v", after, before, err)
	}
}

// TestRefused: what the meter does not know, or would have it cheated.
func TestRefused(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name    string
		program []byte
		want    string
	}{
		{"its own meter", assembled(opI64Const, 0, opGlobalSet, 1, opLocalGet, 0), "global"},
		{"a local variable of the meter", assembled(opLocalGet, 2), "local variable"},
		{"vectors", assembled(opVector, 12), "vectors"},
		{"threads", assembled(opAtomic, 0), "threads"},
		{"tail calls", assembled(0x12, 0), "0x12"},
		{"a table that grows", assembled(opRefNull, typeFuncRef, opI32Const, 1, opMore, moreTableGrow, 0, opUnreachable), "grow"},
		{"truncated", sum[:len(sum)-9], "truncated"},
		{"no program", []byte("#!/bin/sh"), "no WebAssembly"},
		{"a huge table", slices.Concat(header, appendSection(nil, tableSection, appendU32([]byte{1, typeFuncRef, 0}, maxTable+1))), "entries"},
		{"an export of the same name", slices.Concat(header, appendSection(nil, exportSection,
			slices.Concat([]byte{1, byte(len(Global))}, []byte(Global), []byte{kindFunction, 0}))), "exports"},
		{"sections out of order", slices.Concat(header, appendSection(nil, exportSection, []byte{0}), appendSection(nil, typeSection, []byte{0})), "order"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			if _, err := Meter(c.program, 0); err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("error %v, want one about %q", err, c.want)
			}
		})
	}
}

// plain is a program without custom sections, for which the runtime may take all memory.
func plain(program []byte) []byte {
	out := slices.Clone(header)
	for r := (reader{b: program[len(header):]}); len(r.b) > 0; {
		if id, body := r.byte(), r.take(r.count()); id != customSection {
			out = appendSection(out, id, body)
		}
	}
	return out
}

// FuzzMeter: nothing makes it panic, and what it returns is valid if the program was.
func FuzzMeter(f *testing.F) {
	for _, p := range [][]byte{sum, tree, fill, header} {
		f.Add(p)
	}
	ctx := context.Background()
	rt := wazero.NewRuntimeWithConfig(ctx, wazero.NewRuntimeConfigInterpreter().WithMemoryLimitPages(16))
	f.Cleanup(func() { _ = rt.Close(ctx) })
	f.Fuzz(func(t *testing.T, program []byte) {
		metered, err := Meter(program, 1)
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
		if err := compile(metered); err != nil && compile(plain(program)) == nil {
			t.Errorf("%x is valid; with its meter, %x: %v", program, metered, err)
		}
	})
}
