package fuel

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"github.com/tetratelabs/wazero"
)

const (
	opDrop, opLocalSet = 0x1a, 0x21
	// wide is the number of values in the shapes that move many.
	wide = 1000
	// The indexes of the types in a shape's program.
	typeRun, typeProduce, typeConsume, typePass, typeNothing = 0, 1, 2, 3, 4
)

// A shape is the body of a loop. Its function has the number of rounds in local 0, and then wide locals of type i64.
type shape struct {
	before, body, after []byte
	// globals is the number of mutable globals of type i64.
	globals int
}

func vector(n int, entry ...byte) []byte {
	return append(appendU32(nil, uint32(n)), bytes.Repeat(entry, n)...)
}

// each returns the concatenation of code for the indexes from first to wide - 1.
func each(first int, code func(index []byte) []byte) (out []byte) {
	for i := first; i < wide; i++ {
		out = append(out, code(appendU32(nil, uint32(i)))...)
	}
	return out
}

// program returns a program that has a function of each type, in the same order in its table. It
// also has a page of memory, and a passive data segment.
func (s shape) program() []byte {
	section := func(id byte, parts ...[]byte) []byte { return appendSection(nil, id, slices.Concat(parts...)) }
	code := func(parts ...[]byte) []byte { return appendSection(nil, 0, append(slices.Concat(parts...), opEnd))[1:] }
	none, many := []byte{0}, vector(wide, typeI64)
	function := func(params, results []byte) []byte { return slices.Concat([]byte{typeFunction}, params, results) }
	return slices.Concat(header,
		section(typeSection, []byte{5}, function(vector(1, typeI64), vector(1, typeI64)),
			function(none, many), function(many, none), function(many, many), function(none, none)),
		section(functionSection, []byte{5, 0, 1, 2, 3, 4}),
		section(tableSection, appendU32([]byte{1, typeFuncRef, 0}, maxTable)),
		section(memorySection, []byte{1, 1, 1, 1}),
		section(globalSection, vector(s.globals, typeI64, mutable, opI64Const, 0, opEnd)),
		section(exportSection, []byte("\x01\x03run"), []byte{kindFunction, 0}),
		section(elementSection, []byte{1, 0, opI32Const, 0, opEnd, 5, 0, 1, 2, 3, 4}),
		section(dataCountSection, []byte{1}),
		section(codeSection, []byte{5},
			code(appendU32([]byte{1}, wide), []byte{typeI64}, s.before, []byte{opLoop, emptyBlock}, s.body,
				[]byte{opLocalGet, 0, opI64Const, 1, opI64Sub, opLocalTee, 0, i32Wrap, opBrIf, 0, opEnd}, s.after, []byte{opLocalGet, 1}),
			code(none, bytes.Repeat([]byte{opI64Const, 0}, wide)), code(none),
			code(none, each(0, func(i []byte) []byte { return append([]byte{opLocalGet}, i...) })), code(none)),
		section(dataSection, []byte{1, 1}, vector(8, 0)))
}

func loopOf(parts ...[]byte) shape { return shape{body: slices.Concat(parts...)} }

// passThrough returns a shape that runs code ten times with wide values on the stack.
func passThrough(code ...byte) shape {
	return loopOf([]byte{opCall, typeProduce}, bytes.Repeat(code, 10), []byte{opCall, typeConsume})
}

// never returns code that would run its argument if the loop had no rounds left. Its own loop keeps that from being charged.
func never(code []byte) []byte {
	return slices.Concat([]byte{opLocalGet, 0, i64Eqz, opIf, emptyBlock, opLoop, emptyBlock}, code, []byte{opEnd, opEnd})
}

var (
	// loadLocals and storeLocals hide the values of the locals from the compiler.
	loadLocals  = each(1, func(i []byte) []byte { return append([]byte{opI32Const, 0, i64Load, 3, 0, opLocalSet}, i...) })
	storeLocals = each(1, func(i []byte) []byte {
		return slices.Concat([]byte{opI32Const, 0, opLocalGet}, i, []byte{i64Store, 3, 0})
	})
	// storeGlobals uses every global.
	storeGlobals = each(0, func(i []byte) []byte {
		return slices.Concat([]byte{opI32Const, 0, opGlobalGet}, i, []byte{i64Store, 3, 0})
	})
	oneByte      = []byte{opI32Const, 0, opI32Const, 0, opI32Const, 1}
	manyElements = appendS64([]byte{opI32Const}, 8*wide)
)

// costlyShapes has loops that do more than their instructions suggest, with the least fuel that a round must cost.
var costlyShapes = map[string]struct {
	shape
	want int64
}{
	"ref.func":          {loopOf([]byte{opRefFunc, 0, opDrop}), 100},
	"memory.grow":       {loopOf([]byte{opI32Const, 1, opMemoryGrow, 0, opDrop}), 100},
	"table.grow":        {loopOf([]byte{opRefNull, typeFuncRef, opI32Const, 1, opMisc, miscTableGrow, 0, opDrop}), 100},
	"short memory.copy": {loopOf(oneByte, []byte{opMisc, miscMemoryCopy, 0, 0}), 30},
	"short memory.fill": {loopOf(oneByte, []byte{opMisc, miscMemoryFill, 0}), 30},
	"short memory.init": {loopOf(oneByte, []byte{opMisc, miscMemoryInit, 0, 0}), 30},
	"table.copy":        {loopOf([]byte{opI32Const, 9, opI32Const, 8}, manyElements, []byte{opMisc, miscTableCopy, 0, 0}), 8 * wide},
	"table.fill":        {loopOf([]byte{opI32Const, 8, opRefNull, typeFuncRef}, manyElements, []byte{opMisc, miscTableFill, 0}), 8 * wide},
	"i64.rem_u":         {loopOf([]byte{opLocalGet, 0, opLocalGet, 0, 0x82, opDrop}), 20},
	"f64.sqrt":          {loopOf([]byte{opI32Const, 0, 0x2b, 3, 0, 0x9f, opDrop}), 30},
	"f32x4.sqrt":        {loopOf([]byte{opI32Const, 0, opVector, 0, 4, 0, opVector, 0xe3, 1, opDrop}), 30},
	// The constants of the producer cost wide too.
	"results":          {loopOf([]byte{opBlock, emptyBlock, opCall, typeProduce, opBr, 0, opEnd}), 2 * wide},
	"indirect results": {loopOf([]byte{opBlock, emptyBlock, opI32Const, typeProduce, opCallIndirect, typeProduce, 0, opBr, 0, opEnd}), 2 * wide},
	"parameters":       {loopOf([]byte{opCall, typeProduce, opCall, typeConsume}), 3 * wide},
	"block results": {
		passThrough(opBlock, typePass, opLocalGet, 0, i32Wrap, opBrIf, 0, opEnd), 10 * wide,
	},
	"loop parameters": {
		passThrough(opLoop, typePass, opLocalGet, 0, i64Eqz, opBrIf, 0, opEnd), 20 * wide,
	},
	"locals at a join": {shape{before: loadLocals, body: never(loadLocals), after: storeLocals}, wide},
	"globals after a call": {
		shape{globals: wide, body: slices.Concat(
			[]byte{opBlock, emptyBlock, opBlock, emptyBlock, opCall, typeNothing, opLocalGet, 0, i32Wrap, opBrTable, 1, 0, 1, opEnd},
			storeGlobals, []byte{opEnd})},
		wide / 2,
	},
}

func TestHiddenWorkIsCharged(t *testing.T) {
	t.Parallel()
	for name, c := range costlyShapes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if got := c.roundCost(t); got < c.want {
				t.Errorf("a round costs %d, want at least %d", got, c.want)
			}
		})
	}
	// Locals that a loop does not set cost it nothing.
	if got := (shape{before: loadLocals, after: storeLocals}).roundCost(t); got > 10 {
		t.Errorf("an empty round costs %d, want at most 10", got)
	}
}

func (s shape) roundCost(t *testing.T) int64 {
	t.Helper()
	// The interpreter is charged the same, and starts much sooner.
	g := startWith(t, wazero.NewRuntimeConfigInterpreter(), s.program())
	_, one, err := g.call(t, 1, 1<<40)
	_, two, again := g.call(t, 2, 1<<40)
	if err := errors.Join(err, again); err != nil {
		t.Fatal(err)
	}
	return two - one
}
