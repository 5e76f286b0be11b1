package modbundle

import (
	"strconv"
	"strings"
	"unicode"
)

// IsUprobe reports whether p attaches to a user-space function.
func (p *Program) IsUprobe() bool { return p.Attach == Uprobe || p.Attach == Uretprobe }

// Function splits a target of the form NAME or NAME+OFFSET.
func (p *Program) Function() (name string, offset uint64) {
	name, number, _ := strings.CutLast(p.Target, "+")
	offset, err := strconv.ParseUint(number, 0, 64)
	if err != nil {
		return p.Target, 0
	}
	return name, offset
}

func (p *Program) hasValidTarget() bool {
	if !p.IsUprobe() {
		return isPathSafe(p.Target)
	}
	// Names of functions reach no file system, and Go's function names are as varied as "(*T).F[...]".
	return len(p.Target) <= maxText && !strings.ContainsFunc(p.Target, func(r rune) bool { return !unicode.IsPrint(r) })
}
