//go:build linux

package uprobe

import (
	"bytes"
	"debug/elf"
	"encoding/binary"
	"errors"
	"fmt"

	"golang.org/x/arch/x86/x86asm"
)

// maxSites limits the probes of one program in one file.
const maxSites = 32

var errTooManyReturns = errors.New("it has too many")

// An opcode is the role of an instruction in a function's control flow.
type opcode uint8

const (
	opOther opcode = iota
	opReturn
	opJump
	// opJumpBelow is taken if an unsigned comparison gave "below or equal".
	opJumpBelow
	// opBranch is any other conditional jump.
	opBranch
	// opJumpIndirect takes its target from a register or from memory.
	opJumpIndirect
	// opAdd adds two registers.
	opAdd
	// opReadGuard reads the stack limit of the goroutine, g.stackguard0.
	opReadGuard
)

type instruction struct {
	op   opcode
	size int
	// distance leads from the start of a jump or branch to its target.
	distance int
}

// A decoder decodes the first instruction of code.
type decoder func(code []byte) (instruction, error)

var decoders = map[elf.Machine]decoder{elf.EM_X86_64: decodeAMD64, elf.EM_AARCH64: decodeARM64}

var errUnknownInstruction = errors.New("unknown instruction")

func decodeAMD64(code []byte) (ins instruction, err error) {
	defer func() {
		if recover() != nil { // the code is untrusted
			err = errUnknownInstruction
		}
	}()
	if endbr64 := "\xf3\x0f\x1e\xfa"; bytes.HasPrefix(code, []byte(endbr64)) { // x86asm lacks it
		return instruction{size: len(endbr64)}, nil
	}
	x, err := x86asm.Decode(code, 64)
	if err != nil || x.Op == 0 { // x86asm returns a prefix without an instruction as such
		return ins, errUnknownInstruction
	}
	// x86asm gets the length of some vector instructions wrong, such as that of VZEROUPPER.
	if first := x.Prefix[0]; first.IsVEX() || first&0xff == x86asm.PrefixEVEX {
		return ins, errUnknownInstruction
	}
	ins.size = x.Len
	relative, isRelative := x.Args[0].(x86asm.Rel)
	ins.distance = x.Len + int(relative)
	memory, _ := x.Args[1].(x86asm.Mem)
	_, fromRegister := x.Args[1].(x86asm.Reg)
	switch {
	case x.Op == x86asm.RET:
		ins.op = opReturn
	case x.Op == x86asm.CMP && memory.Base == x86asm.R14 && memory.Index == 0 && memory.Disp == 16:
		ins.op = opReadGuard
	case x.Op == x86asm.ADD && fromRegister:
		ins.op = opAdd
	case x.Op == x86asm.JMP && !isRelative:
		ins.op = opJumpIndirect
	case !isRelative || x.Op == x86asm.CALL:
	case x.Op == x86asm.JMP:
		ins.op = opJump
	case x.Op == x86asm.JBE:
		ins.op = opJumpBelow
	default:
		ins.op = opBranch
	}
	return ins, nil
}

// decodeARM64 needs no table, because all instructions have the same size. The encodings are
// in section C4.1 of the Arm Architecture Reference Manual.
func decodeARM64(code []byte) (instruction, error) {
	const size = 4
	if len(code) < size {
		return instruction{}, errUnknownInstruction
	}
	word := binary.LittleEndian.Uint32(code)
	jump := func(op opcode, low, bits int) (instruction, error) {
		return instruction{op, size, size * int(int32(word)<<(32-low-bits)>>(32-bits))}, nil
	}
	switch {
	case word&0xfffffc1f == 0xd65f0000: // RET
		return instruction{op: opReturn, size: size}, nil
	case word&0xfefff000 == 0xd61f0000, word&0xfffffbff == 0xd65f0bff: // BR, BRAA; RETAA is refused too
		return instruction{op: opJumpIndirect, size: size}, nil
	case word&0xff000000 == 0x8b000000: // ADD Xd, Xn, Rm
		return instruction{op: opAdd, size: size}, nil
	case word&^0x1f == 0xf9400b80: // LDR Xn, [X28, #16]
		return instruction{op: opReadGuard, size: size}, nil
	case word&0xfc000000 == 0x14000000: // B
		return jump(opJump, 0, 26)
	case word&0xff00001f == 0x54000009: // B.LS
		return jump(opJumpBelow, 5, 19)
	case word&0xff000000 == 0x54000000, word&0x7e000000 == 0x34000000: // B.cond, CBZ, CBNZ
		return jump(opBranch, 5, 19)
	case word&0x7e000000 == 0x36000000: // TBZ, TBNZ
		return jump(opBranch, 5, 14)
	}
	return instruction{size: size}, nil
}

// skipStackCheck returns the offset of the first instruction that runs once for each call.
// A Go function starts over if its stack must grow or its goroutine is preempted. The
// check changes neither the arguments nor the stack pointer.
func skipStackCheck(code []byte, decode decoder) int {
	const maxInstructions = 8 // for a frame whose size could overflow
	guardRead := false
	for i, at := 0, 0; i < maxInstructions; i++ {
		ins, err := decode(code[at:])
		if err != nil || ins.op == opReturn || ins.op == opJump {
			break
		}
		at += ins.size
		if guardRead && ins.op == opJumpBelow && at < len(code) {
			return at
		}
		guardRead = guardRead || ins.op == opReadGuard
	}
	return 0
}

// findReturns returns the offsets of a function's RET instructions. A probe inside of another
// instruction would corrupt the program, so it fails unless all of the code decodes and every
// jump leads to the start of an instruction.
func findReturns(code []byte, decode decoder) (returns []int, err error) {
	checksStack := skipStackCheck(code, decode) > 0
	starts := make([]bool, len(code))
	var targets []int
	for at := 0; at < len(code); {
		ins, err := decode(code[at:])
		if err != nil {
			return nil, fmt.Errorf("%w at offset %d", err, at)
		}
		starts[at] = true
		switch ins.op {
		case opReturn:
			if len(returns) == maxSites {
				return nil, errTooManyReturns
			}
			returns = append(returns, at)
		case opJump, opJumpBelow, opBranch:
			targets = append(targets, at+ins.distance)
		}
		// The jump that starts over is the last instruction. Constants may follow it.
		if checksStack && ins.op == opJump && at+ins.distance == 0 {
			break
		}
		at += ins.size
	}
	if err := checkJumps(targets, starts); err != nil {
		return nil, err
	}
	if len(returns) == 0 {
		return nil, errors.New("it has none")
	}
	return returns, nil
}

// checkJumps fails unless each target is the start of an instruction. starts has an element for each
// byte of the function.
func checkJumps(targets []int, starts []bool) error {
	for _, target := range targets {
		if target < 0 || target >= len(starts) {
			return errors.New("it jumps to another function")
		}
		if !starts[target] {
			return fmt.Errorf("it jumps into an instruction at offset %d", target)
		}
	}
	return nil
}

// findNativeReturns is like findReturns for code other than that of Go, whose compilers also
// leave a function through a pointer.
func findNativeReturns(code []byte, decode decoder) ([]int, error) {
	returns, err := findReturns(code, decode)
	var previous instruction
	for at := 0; err == nil && at < len(code); at += previous.size {
		var ins instruction
		ins, err = decode(code[at:])
		// A switch statement adds an entry of its table to a base, and stays in the function.
		if ins.op == opJumpIndirect && previous.op != opAdd {
			return nil, errors.New("it may jump to another function")
		}
		previous = ins
	}
	return returns, err
}

// isInsideInstruction reports whether an offset is known not to be the start of an instruction.
func isInsideInstruction(code []byte, offset int, decode decoder) bool {
	at := 0
	for at < offset {
		ins, err := decode(code[at:])
		if err != nil {
			return false
		}
		at += ins.size
	}
	return at > offset
}
