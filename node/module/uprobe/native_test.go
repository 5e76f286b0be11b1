//go:build linux

package uprobe

import (
	"debug/elf"
	"strings"
	"testing"
)

func TestParseMarkerArguments(t *testing.T) {
	for _, c := range []struct {
		machine elf.Machine
		text    string
		want    []argument // nil for an error
	}{
		{elf.EM_X86_64, "-4@%eax 8@-8(%rbp) 1@$-5 2@(%rsp)", []argument{
			{0, inRegister, 80, true, 32}, {-8, inMemory, 32, false, 0}, {-5, inConstant, 0, false, 56}, {0, inMemory, 152, false, 48},
		}},
		{elf.EM_AARCH64, "-4@x1 8@[sp, 16] 4@5 8@[x2]", []argument{
			{0, inRegister, 8, true, 32}, {16, inMemory, 248, false, 0}, {5, inConstant, 0, false, 32}, {0, inMemory, 16, false, 0},
		}},
		{elf.EM_X86_64, "8@total(%rip)", nil},
		{elf.EM_X86_64, "8@%xmm0", nil},
		{elf.EM_X86_64, "4@(%rax,%rbx,4)", nil},
		{elf.EM_X86_64, strings.Repeat("8@$1 ", 13), nil},
	} {
		got, err := syntaxes[c.machine].parseArguments(c.text)
		want := argumentSpec{Count: int16(len(c.want))}
		copy(want.Arguments[:], c.want)
		if (err != nil) != (c.want == nil) || (err == nil && got != want) {
			t.Errorf("parseArguments(%q) = %v, %v, want %v", c.text, got, err, c.want)
		}
	}
}
