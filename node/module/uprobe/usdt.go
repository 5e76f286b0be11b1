//go:build linux

package uprobe

import (
	"bytes"
	"debug/elf"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/cilium/ebpf"

	"trivet/node/module/symbols"
)

// A program that includes libbpf's usdt.bpf.h finds the arguments of a marker in the element of
// the map __bpf_usdt_specs that its attach cookie names. These types have the layout of that header.

type argumentSpec struct {
	Arguments [12]argument
	_         uint64 // the loader's own cookie
	Count     int16
	_         [6]byte
}

type argument struct {
	Value    int64 // a constant, or an offset from the register
	Kind     argumentKind
	Register int16 // an offset in struct pt_regs
	Signed   bool
	Shift    uint8 // 64 minus the width
}

type argumentKind uint32

const (
	inConstant argumentKind = iota
	inRegister
	inMemory
)

// specMap is the name of the map, cut short by the kernel.
const specMap = "__bpf_usdt_spec"

// A syntax describes the markers of an architecture.
type syntax struct {
	nop string
	// The expressions have the groups value and register, if the operand has them.
	operands [inMemory + 1]*regexp.Regexp
	// findRegister returns the index in struct pt_regs, or -1.
	findRegister func(name string) int
}

var syntaxes = map[elf.Machine]syntax{
	elf.EM_X86_64: {"\x90", [...]*regexp.Regexp{
		regexp.MustCompile(`^\$(?P<value>-?\w+)$`),
		regexp.MustCompile(`^%(?P<register>\w+)$`),
		regexp.MustCompile(`^(?P<value>-?\w+)?\(%(?P<register>\w+)\)$`),
	}, findRegisterAMD64},
	elf.EM_AARCH64: {"\x1f\x20\x03\xd5", [...]*regexp.Regexp{
		regexp.MustCompile(`^(?P<value>-?\d\w*)$`),
		regexp.MustCompile(`^(?P<register>\w+)$`),
		regexp.MustCompile(`^\[(?P<register>\w+)(?:, ?#?(?P<value>-?\w+))?\]$`),
	}, findRegisterARM64},
}

func findRegisterAMD64(name string) int {
	names := []string{
		"r15 r15d r15w r15b", "r14 r14d r14w r14b", "r13 r13d r13w r13b", "r12 r12d r12w r12b", "rbp ebp bp bpl", "rbx ebx bx bl",
		"r11 r11d r11w r11b", "r10 r10d r10w r10b", "r9 r9d r9w r9b", "r8 r8d r8w r8b", "rax eax ax al", "rcx ecx cx cl",
		"rdx edx dx dl", "rsi esi si sil", "rdi edi di dil", 19: "rsp esp sp spl",
	}
	return slices.IndexFunc(names, func(widths string) bool { return slices.Contains(strings.Fields(widths), name) })
}

func findRegisterARM64(name string) int {
	const sp = 31
	if name == "sp" {
		return sp
	}
	if n, err := strconv.Atoi(name[1:]); err == nil && n < sp && (name[0] == 'x' || name[0] == 'w') {
		return n
	}
	return -1
}

// argumentText matches an argument, whose size is negative if it is signed.
var argumentText = regexp.MustCompile(`^(-?)([1248])@(.+)$`)

func (s syntax) parseArguments(text string) (spec argumentSpec, err error) {
	for i, field := range strings.Fields(strings.ReplaceAll(text, ", ", ",")) {
		arg, ok := s.parseArgument(field)
		if !ok || i == len(spec.Arguments) {
			return spec, fmt.Errorf("libbpf's usdt.bpf.h cannot read argument %d, %.40q", i+1, field)
		}
		spec.Arguments[i] = arg
		spec.Count++
	}
	return spec, nil
}

func (s syntax) parseArgument(text string) (arg argument, ok bool) {
	parts := argumentText.FindStringSubmatch(text)
	if parts == nil {
		return arg, false
	}
	arg.Signed, arg.Shift = parts[1] != "", 64-8*(parts[2][0]-'0')
	for kind, operand := range s.operands {
		match := operand.FindStringSubmatch(parts[3])
		if match == nil {
			continue
		}
		var err error
		if i := operand.SubexpIndex("value"); i >= 0 && match[i] != "" {
			arg.Value, err = strconv.ParseInt(match[i], 0, 64)
		}
		if i := operand.SubexpIndex("register"); i >= 0 {
			arg.Register = int16(8 * s.findRegister(match[i]))
		}
		arg.Kind = argumentKind(kind)
		return arg, err == nil && arg.Register >= 0
	}
	return arg, false
}

func locateMarkers(r io.ReaderAt, b *symbols.Binary, p *Probe) (found sites, err error) {
	markers, err := b.FindMarkers(p.Symbol)
	if err != nil {
		return found, err
	}
	s, known := syntaxes[b.Machine]
	if len(markers) == 0 || !known {
		return found, fmt.Errorf("USDT marker %s is %w", p.Symbol, errMissing)
	}
	for _, m := range markers[:min(len(markers), maxSites+1)] {
		code := make([]byte, len(s.nop))
		if _, err := r.ReadAt(code, int64(m.Offset)); err != nil || !bytes.Equal(code, []byte(s.nop)) {
			return sites{}, fmt.Errorf("USDT marker %s is not at a NOP instruction", p.Symbol)
		}
		spec, err := s.parseArguments(m.Arguments)
		if err != nil {
			return sites{}, fmt.Errorf("USDT marker %s: %w", p.Symbol, err)
		}
		found.offsets, found.semaphores = append(found.offsets, m.Offset), append(found.semaphores, m.Semaphore)
		found.arguments = append(found.arguments, spec)
	}
	return found, nil
}

// A specTable lists the elements of a module's map of specs. Markers with the same operands share
// one, which is never freed.
type specTable struct {
	mu    sync.Mutex
	specs []argumentSpec // guarded by mu
}

// store adds specs to the map of prog, and sets cookies to their indexes.
func (t *specTable) store(prog *ebpf.Program, specs []argumentSpec, cookies []uint64) error {
	if len(specs) == 0 {
		return nil
	}
	m, err := openSpecMap(prog)
	if m == nil {
		return err // if there is none, the program reads no arguments
	}
	defer m.Close()
	t.mu.Lock()
	defer t.mu.Unlock()
	for i, spec := range specs {
		index := slices.Index(t.specs, spec)
		if index < 0 {
			index = len(t.specs)
			if index >= int(m.MaxEntries()) {
				return fmt.Errorf("the markers of all files have more than %d lists of arguments; raise that with --map-size %ss=N", index, specMap)
			}
			if err := m.Put(uint32(index), spec); err != nil {
				return fmt.Errorf("store the arguments of a marker: %w", err)
			}
			t.specs = append(t.specs, spec)
		}
		cookies[i] = uint64(index)
	}
	return nil
}

func openSpecMap(prog *ebpf.Program) (*ebpf.Map, error) {
	info, err := prog.Info()
	if err != nil {
		return nil, err
	}
	ids, _ := info.MapIDs() // every kernel with cookies lists them
	for _, id := range ids {
		m, err := ebpf.NewMapFromID(id)
		if err != nil {
			return nil, err
		}
		if about, err := m.Info(); err == nil && about.Name == specMap {
			return m, nil
		}
		m.Close()
	}
	return nil, nil
}
