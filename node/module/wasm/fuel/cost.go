package fuel

// The cost model. A unit of fuel is about the time of an addition or a move. An instruction
// costs enough that a loop of it takes at most a few times as long for each unit.
const (
	// runtimeCost is for an instruction that leaves the compiled code for the runtime's Go code. The
	// memory that it may add is not charged, because the limits on memory bound that for all calls together.
	runtimeCost = 200
	// copyCost is for starting a bulk copy, which saves the registers and calls memmove. A fill
	// calls it several times, for twice as much each time.
	copyCost, fillCost = 20, 50
	// floatCost is for multiplication, division and square roots, which take over a hundred cycles
	// on x86 if a number is subnormal.
	floatCost = 32
	// divideCost is for integer division.
	divideCost = 16
	// frameCost is for entering and leaving a function.
	frameCost = 4
	// registers is about how many values a CPU holds without storing them.
	registers = 16
)

// plainCost returns the cost of an instruction, without what depends on the bytes after op.
func plainCost(op byte) int {
	switch op {
	case opBlock, opMisc, opVector: // a block generates no code, and the others are prefixes
		return 0
	case opRefFunc, opMemoryGrow:
		return runtimeCost
	case 0x6d, 0x6e, 0x6f, 0x70, 0x7f, 0x80, 0x81, 0x82: // div and rem of i32 and i64
		return divideCost
	case 0x91, 0x94, 0x95, 0x9f, 0xa2, 0xa3: // sqrt, mul and div of f32 and f64
		return floatCost
	}
	return 1
}

// miscCost returns the cost of the instruction op after the prefix opMisc, without that of its length.
func miscCost(op uint32) int {
	switch op {
	case miscTableGrow:
		return runtimeCost
	case miscMemoryInit, miscMemoryCopy, miscTableInit, miscTableCopy:
		return copyCost
	case miscMemoryFill, miscTableFill:
		return fillCost
	}
	return 1
}

// vectorCost returns the cost of the instruction op after the prefix opVector.
func vectorCost(op uint32) int {
	switch op {
	case 0xe3, 0xe6, 0xe7, 0xef, 0xf2, 0xf3: // sqrt, mul and div of f32x4 and f64x2
		return floatCost
	}
	return 2 // many take a sequence of machine instructions
}

// lengthShift returns the right shift that converts the length of a bulk instruction to fuel. A
// unit pays for 8 bytes, which is one element of a table.
func lengthShift(op uint32) byte {
	if op == miscTableInit || op == miscTableCopy || op == miscTableFill {
		return 0
	}
	return 3
}

// callCost returns the cost of passing values to and from a function, after which the caller may
// load all mutable globals again.
func (m *meter) callCost(t signature) int {
	return frameCost + t.params + t.results + hiddenCost(m.mutableGlobals)
}

// hiddenCost returns the cost of up to n variables that the compiled code moves although no
// instruction names them.
func hiddenCost(n int) int { return max(0, n-registers) }
