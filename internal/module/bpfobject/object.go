package bpfobject

import (
	"bytes"
	"debug/elf"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
)

// Names that trivet.h and trivet/scope.h declare.
const (
	CountsMap          = "trivet_counts"
	ShiftVariable      = "trivet_shift"
	RowVariable        = "trivet_row"
	GuestEventVariable = "trivet_guest_event"
	SkippedMap         = "trivet_skipped"
	ScopeVariable      = "trivet_has_scope"
)

// maxExpanded limits the total size of an object's sections in memory. The size of
// the file does not bound .bss or compressed sections.
const maxExpanded = 128 << 20

// IsELF reports whether data starts like an ELF file.
func IsELF(data []byte) bool { return bytes.HasPrefix(data, []byte(elf.ELFMAG)) }

// Embedded returns the eBPF objects inside an executable, such as the skeleton of a libbpf tool.
func Embedded(data []byte) (objects [][]byte) {
	if !IsELF(data) {
		return nil
	}
	for {
		_, rest, found := bytes.Cut(data[1:], []byte(elf.ELFMAG))
		if !found {
			return objects
		}
		data = data[len(data)-len(rest)-len(elf.ELFMAG):]
		var h elf.Header64
		_, err := binary.Decode(data, binary.LittleEndian, &h)
		size := h.Shoff + uint64(h.Shnum)*uint64(h.Shentsize) // the section headers come last
		if err == nil && elf.Machine(h.Machine) == elf.EM_BPF && size <= uint64(len(data)) {
			objects = append(objects, data[:size])
		}
	}
}

// ErrUSDT is the error of [Parse] for an object that includes libbpf's usdt.bpf.h.
var ErrUSDT = errors.New("the object uses USDT probes, which trivet does not support")

// Parse decodes a little-endian eBPF object. In the result, bpf_printk writes to [PrintMap].
func Parse(object []byte) (_ *ebpf.CollectionSpec, err error) {
	defer recoverMalformed(&err)
	f, err := openELF(object)
	if err != nil {
		return nil, err
	}
	// The library would fail on the weak maps of that header, without naming the cause.
	symbols, _ := f.Symbols() // the library reports a malformed table
	if slices.ContainsFunc(symbols, func(s elf.Symbol) bool { return s.Name == "__bpf_usdt_specs" }) {
		return nil, ErrUSDT
	}
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		return nil, err
	}
	if spec.Types != nil {
		unwrapKernelVersion(spec.Types)
	}
	redirectPrints(spec)
	return spec, nil
}

// unwrapKernelVersion removes a typedef such as __u32 from LINUX_KERNEL_VERSION, which
// libbpf accepts and cilium/ebpf does not.
func unwrapKernelVersion(types *btf.Spec) {
	var section *btf.Datasec
	if types.TypeByName(".kconfig", &section) != nil {
		return
	}
	for _, info := range section.Vars {
		if v, ok := info.Type.(*btf.Var); ok && v.Name == "LINUX_KERNEL_VERSION" {
			v.Type = btf.UnderlyingType(v.Type)
		}
	}
}

// recoverMalformed turns a panic into an error. The ELF, DWARF and BTF libraries are
// not hardened against adversarial input.
func recoverMalformed(err *error) {
	if r := recover(); r != nil {
		*err = fmt.Errorf("malformed object: %v", r)
	}
}

func openELF(object []byte) (*elf.File, error) {
	f, err := elf.NewFile(bytes.NewReader(object))
	switch {
	case err != nil:
		return nil, fmt.Errorf("malformed ELF file: %w", err)
	case f.Machine != elf.EM_BPF:
		return nil, fmt.Errorf("the file is compiled for %s, not for eBPF", f.Machine)
	case f.Data != elf.ELFDATA2LSB:
		return nil, errors.New("the object is compiled for big-endian machines")
	}
	var total uint64
	for _, s := range f.Sections {
		total += min(s.Size, maxExpanded)
		if total >= maxExpanded {
			return nil, fmt.Errorf("the sections need more than %d MiB", maxExpanded>>20)
		}
	}
	return f, nil
}

// A Variable is a global or static variable.
type Variable struct {
	Name string
	// Section names the map that holds the variable at Offset.
	Section string
	Offset  int
	Type    btf.Type
	// Value is the initial value. It aliases the map's contents.
	Value []byte
}

// IsReadOnly reports whether programs cannot write to the named data section.
func IsReadOnly(section string) bool { return strings.HasPrefix(section, ".rodata") }

// SectionData returns the initial contents of a data section, or nil for other maps.
func SectionData(m *ebpf.MapSpec) []byte {
	if m == nil || len(m.Contents) != 1 {
		return nil
	}
	data, _ := m.Contents[0].Value.([]byte)
	return data
}

// Variables returns the variables that the object's BTF describes, by section and
// offset.
func Variables(spec *ebpf.CollectionSpec) (vars []Variable) {
	for _, name := range slices.Sorted(maps.Keys(spec.Maps)) {
		section, ok := spec.Maps[name].Value.(*btf.Datasec)
		if !ok {
			continue
		}
		data := SectionData(spec.Maps[name])
		for _, info := range section.Vars {
			start, end := int(info.Offset), int(info.Offset)+int(info.Size)
			if v, ok := info.Type.(*btf.Var); ok && start < end && end <= len(data) {
				vars = append(vars, Variable{v.Name, name, start, v.Type, data[start:end]})
			}
		}
	}
	return vars
}

// FindVariable returns the named variable.
func FindVariable(spec *ebpf.CollectionSpec, name string) (Variable, bool) {
	for _, v := range Variables(spec) {
		if v.Name == name {
			return v, true
		}
	}
	return Variable{}, false
}

// TailCallees returns the programs with which the object initializes program arrays.
func TailCallees(spec *ebpf.CollectionSpec) (names []string) {
	for _, m := range spec.Maps {
		for _, entry := range m.Contents {
			if name, ok := entry.Value.(string); ok && m.Type == ebpf.ProgramArray && spec.Programs[name] != nil {
				names = append(names, name)
			}
		}
	}
	slices.Sort(names)
	return names
}

// IsHash reports whether t is a kind of hash map that holds plain data.
func IsHash(t ebpf.MapType) bool {
	return t == ebpf.Hash || t == ebpf.PerCPUHash || t == ebpf.LRUHash || t == ebpf.LRUCPUHash
}

// IsPollable reports whether maps of type t can be a module's polled output.
func IsPollable(t ebpf.MapType) bool { return IsHash(t) || t == ebpf.Array || t == ebpf.PerCPUArray }

// MaxDepth limits the nesting of types, which can be cyclic in a malformed object.
const MaxDepth = 32

// Unwrap returns t without qualifiers and typedefs, and the names of the removed typedefs.
func Unwrap(t btf.Type) (_ btf.Type, typedefs []string) {
	for range MaxDepth {
		t = btf.QualifiedType(t)
		def, ok := t.(*btf.Typedef)
		if !ok {
			break
		}
		t, typedefs = def.Type, append(typedefs, def.Name)
	}
	return t, typedefs
}

// Members returns the members of a struct or union, and nil for other types.
func Members(t btf.Type) []btf.Member {
	switch t := btf.UnderlyingType(t).(type) {
	case *btf.Struct:
		return t.Members
	case *btf.Union:
		return t.Members
	}
	return nil
}

// Sizeof returns the size of t in bytes, or 0 if it has none.
func Sizeof(t btf.Type) int {
	size, _ := btf.Sizeof(t)
	return size
}

// IsChar reports whether t is a plain char, as opposed to a one-byte number.
func IsChar(t btf.Type) bool {
	i, ok := btf.UnderlyingType(t).(*btf.Int)
	return ok && i.Size == 1 && (i.Name == "char" || i.Encoding == btf.Char)
}

// Architecture returns the GOARCH whose registers the object's probes read, or "" if
// it has no such probes or does not say.
func Architecture(object []byte) string {
	defer recoverMalformed(new(error))
	spec, err := Parse(object)
	if err != nil || spec.Types == nil {
		return ""
	}
	var registers *btf.Struct
	isProbe := func(p *ebpf.ProgramSpec) bool { return p.Type == ebpf.Kprobe }
	probes := slices.ContainsFunc(slices.Collect(maps.Values(spec.Programs)), isProbe)
	switch {
	case !probes:
		return ""
	case spec.Types.TypeByName("user_pt_regs", &registers) == nil:
		return "arm64"
	case spec.Types.TypeByName("pt_regs", &registers) == nil && len(registers.Members) > 0 && registers.Members[0].Name == "r15":
		return "amd64"
	}
	return ""
}

// IsPerCPU reports whether t is a hash or array map with a value for each CPU.
func IsPerCPU(t ebpf.MapType) bool {
	return t == ebpf.PerCPUArray || t == ebpf.PerCPUHash || t == ebpf.LRUCPUHash
}
