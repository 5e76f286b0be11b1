package bpfobject

import (
	"debug/elf"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
)

// libbpf's usdt.bpf.h needs three things of its loader that cilium/ebpf lacks.

// bindWeakMaps returns object, or a copy in which its weak maps are global. The difference
// matters only to a linker.
func bindWeakMaps(f *elf.File, object []byte) []byte {
	const infoAt = 4 // in an Elf64_Sym
	table, maps := f.SectionByType(elf.SHT_SYMTAB), slices.Index(f.Sections, f.Section(".maps"))
	symbols, _ := f.Symbols() // the library reports a malformed table
	copied := false
	for i, s := range symbols {
		if int(s.Section) != maps || elf.ST_BIND(s.Info) != elf.STB_WEAK {
			continue
		}
		if !copied {
			object, copied = slices.Clone(object), true
		}
		// Symbols omits the first entry.
		object[int(table.Offset)+(i+1)*elf.Sym64Size+infoAt] = elf.ST_INFO(elf.STB_GLOBAL, elf.ST_TYPE(s.Info))
	}
	return object
}

// makeHiddenStatic has the verifier check each call of a hidden function with its actual
// arguments, as libbpf does.
func makeHiddenStatic(f *elf.File, spec *ebpf.CollectionSpec) {
	hidden := make(map[string]bool)
	symbols, _ := f.Symbols() // the library has read them
	for _, s := range symbols {
		hidden[s.Name] = elf.ST_VISIBILITY(s.Other) == elf.STV_HIDDEN
	}
	for _, p := range spec.Programs {
		for i := 1; i < len(p.Instructions); i++ {
			if function := btf.FuncMetadata(&p.Instructions[i]); function != nil && hidden[function.Name] {
				function.Linkage = btf.StaticFunc
			}
		}
	}
}

// provideCookieFlag turns the external LINUX_HAS_BPF_COOKIE into a constant. It is true since
// Linux 5.15. The library does not tell which external an instruction loads, so the object must
// have no other.
func provideCookieFlag(spec *ebpf.CollectionSpec) {
	const constant = ".rodata.cookie"
	var section *btf.Datasec
	if spec.Types.TypeByName(".kconfig", &section) != nil || len(section.Vars) != 1 || section.Vars[0].Type.TypeName() != "LINUX_HAS_BPF_COOKIE" {
		return
	}
	for _, p := range spec.Programs {
		for i, ins := range p.Instructions {
			if !ins.IsLoadFromMap() || ins.Reference() != "" {
				continue
			}
			load := asm.LoadMapValue(ins.Dst, 0, 0).WithReference(constant).WithSymbol(ins.Symbol())
			if function := btf.FuncMetadata(&ins); function != nil {
				load = btf.WithFuncMetadata(load, function)
			}
			p.Instructions[i] = load.WithSource(ins.Source())
		}
	}
	spec.Maps[constant] = newConstants(constant, []byte{1})
}

// newConstants returns a data section whose content the verifier can rely on. Its name must
// start with ".rodata".
func newConstants(name string, data []byte) *ebpf.MapSpec {
	const readOnly = 1 << 7 // BPF_F_RDONLY_PROG
	return &ebpf.MapSpec{
		Name: name, Type: ebpf.Array, KeySize: 4, ValueSize: uint32(len(data)), MaxEntries: 1, Flags: readOnly,
		Contents: []ebpf.MapKV{{Key: uint32(0), Value: data}},
	}
}
