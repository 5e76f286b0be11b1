//go:build linux

package uprobe

import (
	"bytes"
	"debug/elf"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"testing"
)

func TestDecodeGoFunction(t *testing.T) {
	for _, c := range []struct {
		name   string
		decode decoder
		code   string
		entry  int
		want   string
	}{
		// CMP SP, 16(R14); JBE; PUSH BP; MOV $0xc3c3c3c3, AX; POP BP; RET; CALL; JMP 0; INT3
		{"RET in a constant", decodeAMD64, "493b6610 7608 55 b8c3c3c3c3 5d c3 e800100000 ebeb cc", 6, "[13]"},
		// MOV SP, R12; SUB $0x10000, R12; JB; CMP R12, 16(R14); JBE; RET; CALL; JMP 0
		{"large frame", decodeAMD64, "4989e4 4981ec00000100 7207 4d3b6610 7601 c3 e800100000 ebe6", 18, "[18]"},
		// CMP AX, BX; JBE; RET; RET
		{"no stack check", decodeAMD64, "4839d8 7601 c3 c3", 0, "[5 6]"},
		// VZEROUPPER; RET, and VMOVDQU64 with 0xc3 as its ModRM byte; RET
		{"VEX", decodeAMD64, "c5f877 c3 c3", 0, "unknown instruction at offset 0"},
		{"EVEX", decodeAMD64, "62f1fe486fc3 c3", 0, "unknown instruction at offset 0"},
		{"tail call", decodeAMD64, "7401 c3 e900100000", 0, "another function"},
		{"overlapping instructions", decodeAMD64, "7401 b8c3c3c3c3 c3", 0, "into an instruction"},
		{"data", decodeAMD64, "c3 06 c3", 0, "unknown instruction at offset 1"},
		{"cut off", decodeAMD64, "c3 48b8c3", 0, "unknown instruction at offset 1"},
		{"endless", decodeAMD64, "ebfe", 0, "has none"},
		// LDR X16, [X28, #16]; CMP SP, X16; B.LS; CBZ; RET; TBZ; RET; BL; B 0; a constant like RET
		{"arm64", decodeARM64, "900b40f9 ff6330eb a9000054 400000b4 c0035fd6 e0ff0736 c0035fd6 00100094 f8ffff17 c0035fd6", 12, "[16 24]"},
		{"arm64 tail call", decodeARM64, "400000b4 c0035fd6 00100014", 0, "another function"},
		{"arm64 conditional tail call", decodeARM64, "e1ffff54 c0035fd6", 0, "another function"},
		{"arm64 cut off", decodeARM64, "c0035fd6 00", 0, "unknown instruction"},
	} {
		code, err := hex.DecodeString(strings.ReplaceAll(c.code, " ", ""))
		check(t, err)
		entry := skipStackCheck(code, c.decode)
		returns, err := findReturns(code, c.decode)
		if got := fmt.Sprint(returns, err); entry != c.entry || !strings.Contains(got, c.want) {
			t.Errorf("%s: entry %d and returns %s, want %d and %s", c.name, entry, got, c.entry, c.want)
		}
	}
}

func TestDecodeNativeFunction(t *testing.T) {
	for _, c := range []struct {
		name   string
		decode decoder
		code   string
		want   string
	}{
		{"ENDBR64", decodeAMD64, "f30f1efa c3", "[4]"},
		// JE; RET; ADD RAX, RDX; JMP RAX
		{"switch", decodeAMD64, "7401 c3 4801d0 ffe0", "[2]"},
		// JE; RET; POP RBX; JMP RAX
		{"tail call through a pointer", decodeAMD64, "7401 c3 5b ffe0", "another function"},
		// RET; ADD X1, X2, W1, SXTH #2; BR X1
		{"arm64 switch", decodeARM64, "c0035fd6 41a8218b 20001fd6", "[0]"},
		{"arm64 tail call through a pointer", decodeARM64, "c0035fd6 00021fd6", "another function"},
	} {
		code, err := hex.DecodeString(strings.ReplaceAll(c.code, " ", ""))
		check(t, err)
		if got := fmt.Sprint(findNativeReturns(code, c.decode)); !strings.Contains(got, c.want) {
			t.Errorf("%s: returns %s, want %s", c.name, got, c.want)
		}
	}
	const movAndRet = "\xb8\x01\x00\x00\x00\xc3"
	if !isInsideInstruction([]byte(movAndRet), 2, decodeAMD64) || isInsideInstruction([]byte(movAndRet), 5, decodeAMD64) {
		t.Error("isInsideInstruction is wrong about offset 2 or 5")
	}
}

func FuzzFindReturns(f *testing.F) {
	f.Add([]byte("\x49\x3b\x66\x10\x76\x01\xc3\xe8\x00\x10\x00\x00\xeb\xf2"))
	f.Fuzz(func(t *testing.T, code []byte) {
		for _, decode := range decoders {
			returns, _ := findReturns(code, decode)
			for _, at := range returns {
				if ins, err := decode(code[at:]); err != nil || ins.op != opReturn {
					t.Errorf("offset %d holds %+v, %v", at, ins, err)
				}
			}
		}
	})
}

func TestReturnsAreNotListedWithoutBound(t *testing.T) {
	const ret = 0xC3
	returns, err := findReturns(bytes.Repeat([]byte{ret}, maxFunctionSize), decoders[elf.EM_X86_64])
	if !errors.Is(err, errTooManyReturns) {
		t.Errorf("got %d returns, %v", len(returns), err)
	}
}
