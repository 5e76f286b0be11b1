package bpfobject

import (
	"debug/dwarf"
	"errors"
	"slices"
	"strings"

	"github.com/cilium/ebpf/btf"
)

// maxEntries limits the DWARF entries of an object. vmlinux.h yields about 50,000.
const maxEntries = 1 << 20

// VariableTypes returns the structs and unions that the variables in the object's
// DWARF have or point to. Compilers omit the types of local variables, such as
// events, from BTF. The result is empty for a stripped object.
func VariableTypes(object []byte) (types []btf.Type, err error) {
	defer recoverMalformed(&err)
	f, err := openELF(object)
	if err != nil || f.Section(".debug_info") == nil {
		return nil, err
	}
	// Unlike elf.File.DWARF, this ignores eBPF relocations. They need not be applied,
	// because their addends are in place and their symbols are sections.
	sections := make(map[string][]byte)
	for _, s := range f.Sections {
		if name, ok := strings.CutPrefix(s.Name, ".debug_"); ok {
			sections[name], err = s.Data()
			if err != nil {
				return nil, err
			}
		}
	}
	return VariableTypesOf(sections)
}

// VariableTypesOf is like [VariableTypes] for the DWARF sections of any program, by
// their names without ".debug_".
func VariableTypesOf(sections map[string][]byte) (types []btf.Type, err error) {
	defer recoverMalformed(&err)
	if sections["info"] == nil {
		return nil, nil
	}
	data, err := readDWARF(sections)
	if err != nil {
		return nil, err
	}
	c := converter{entries: make(map[dwarf.Offset]*entry)}
	variables, err := c.index(data.Reader())
	if err != nil {
		return nil, err
	}
	seen := make(map[btf.Type]bool)
	for _, v := range variables {
		t := btf.QualifiedType(c.convert(c.skipPointer(c.typeOf(v)), 0))
		if Members(t) != nil && !seen[t] {
			types, seen[t] = append(types, t), true
		}
	}
	return types, nil
}

func readDWARF(sections map[string][]byte) (*dwarf.Data, error) {
	data, err := dwarf.New(sections["abbrev"], nil, nil, sections["info"], nil, nil, sections["ranges"], sections["str"])
	if err != nil {
		return nil, err
	}
	for _, name := range []string{"addr", "line_str", "str_offsets", "rnglists"} {
		err = errors.Join(err, data.AddSection(".debug_"+name, sections[name]))
	}
	return data, err
}

type entry struct {
	*dwarf.Entry
	children  []*entry
	converted btf.Type
}

func (e *entry) name() string {
	name, _ := e.Val(dwarf.AttrName).(string)
	return name
}

func (e *entry) number(attr dwarf.Attr) int64 {
	n, _ := e.Val(attr).(int64)
	return n
}

// A converter translates DWARF types to BTF. Unlike dwarf.Data.Type, it bounds its
// recursion and does not follow pointers.
type converter struct{ entries map[dwarf.Offset]*entry }

// index reads all entries and returns the entries of variables and parameters.
func (c *converter) index(r *dwarf.Reader) (variables []*entry, err error) {
	parents := []*entry{{}}
	for budget := 8 * maxEntries; budget > 0 && len(c.entries) < maxEntries; {
		next, err := r.Next()
		if next == nil || err != nil {
			return variables, err
		}
		budget -= 1 + len(next.Field)
		if next.Tag == 0 {
			parents = parents[:max(len(parents)-1, 1)]
			continue
		}
		e, parent := &entry{Entry: next}, parents[len(parents)-1]
		c.entries[e.Offset], parent.children = e, append(parent.children, e)
		if e.Children {
			parents = append(parents, e)
		}
		if (e.Tag == dwarf.TagVariable || e.Tag == dwarf.TagFormalParameter) && e.name() != "" {
			variables = append(variables, e)
		}
	}
	return nil, errors.New("the DWARF information is too large")
}

func (c *converter) typeOf(e *entry) *entry {
	offset, _ := e.Val(dwarf.AttrType).(dwarf.Offset)
	return c.entries[offset]
}

func (c *converter) skipPointer(e *entry) *entry {
	for i := 0; i < MaxDepth && e != nil && (e.Tag == dwarf.TagPointerType || e.Tag == dwarf.TagConstType); i++ {
		e = c.typeOf(e)
	}
	return e
}

func (c *converter) convert(e *entry, depth int) btf.Type {
	if e == nil || depth > MaxDepth {
		return &btf.Void{}
	}
	if e.converted == nil {
		e.converted = &btf.Void{} // ends cycles
		e.converted = c.convertEntry(e, depth+1)
	}
	return e.converted
}

func (c *converter) convertEntry(e *entry, depth int) btf.Type {
	size := uint32(e.number(dwarf.AttrByteSize))
	switch e.Tag {
	case dwarf.TagBaseType:
		return convertBase(e.name(), size, e.number(dwarf.AttrEncoding))
	case dwarf.TagPointerType:
		return &btf.Pointer{Target: &btf.Void{}}
	case dwarf.TagStructType:
		return &btf.Struct{Name: e.name(), Size: size, Members: c.convertMembers(e, depth)}
	case dwarf.TagUnionType:
		return &btf.Union{Name: e.name(), Size: size, Members: c.convertMembers(e, depth)}
	}
	inner := c.convert(c.typeOf(e), depth)
	switch e.Tag {
	case dwarf.TagTypedef:
		return &btf.Typedef{Name: e.name(), Type: inner}
	case dwarf.TagEnumerationType:
		base, _ := btf.UnderlyingType(inner).(*btf.Int)
		enum := &btf.Enum{Name: e.name(), Size: size, Signed: base != nil && base.Encoding == btf.Signed}
		for _, v := range e.children {
			enum.Values = append(enum.Values, btf.EnumValue{Name: v.name(), Value: uint64(v.number(dwarf.AttrConstValue))})
		}
		return enum
	case dwarf.TagArrayType:
		// DWARF lists the dimensions from the outermost, each as a count or as a last index.
		for _, dimension := range slices.Backward(e.children) {
			n := dimension.number(dwarf.AttrCount)
			if last, ok := dimension.Val(dwarf.AttrUpperBound).(int64); ok {
				n = last + 1
			}
			inner = &btf.Array{Type: inner, Nelems: uint32(max(n, 0))}
		}
	}
	return inner // qualifiers such as const do not affect the layout
}

func convertBase(name string, size uint32, encoding int64) btf.Type {
	const boolean, float, signed, signedChar = 2, 4, 5, 6 // DW_ATE_*
	switch encoding {
	case float:
		return &btf.Float{Name: name, Size: size}
	case boolean:
		return &btf.Int{Name: name, Size: size, Encoding: btf.Bool}
	case signed, signedChar:
		return &btf.Int{Name: name, Size: size, Encoding: btf.Signed}
	}
	return &btf.Int{Name: name, Size: size}
}

func (c *converter) convertMembers(e *entry, depth int) (members []btf.Member) {
	for _, m := range e.children {
		if m.Tag != dwarf.TagMember {
			continue
		}
		bits := m.number(dwarf.AttrBitSize)
		offset := 8*m.number(dwarf.AttrDataMemberLoc) + m.number(dwarf.AttrDataBitOffset)
		if fromTop, ok := m.Val(dwarf.AttrBitOffset).(int64); ok {
			// DWARF 2 counts from the most significant bit of the storage unit.
			offset += 8*m.number(dwarf.AttrByteSize) - fromTop - bits
		}
		members = append(members, btf.Member{
			Name:         m.name(),
			Type:         c.convert(c.typeOf(m), depth),
			Offset:       btf.Bits(offset),
			BitfieldSize: btf.Bits(bits),
		})
	}
	return members
}

// HasDWARF reports whether object is valid and has DWARF type information.
func HasDWARF(object []byte) bool {
	f, err := openELF(object)
	return err == nil && f.Section(".debug_info") != nil
}
