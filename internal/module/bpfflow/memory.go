package bpfflow

import (
	"cmp"
	"encoding/binary"
	"maps"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"trivet/internal/module/bpfobject"
)

func (a *analyzer) load(ins *asm.Instruction, s *state) value {
	switch field := a.relocatedField(ins); {
	case field != 0:
		return unknown(field)
	case ins.IsLoadFromMap() && ins.Src == asm.PseudoMapValue:
		return pointer(a.region(valueRegion, ins.Reference(), 0), ins.Constant>>32)
	case ins.IsLoadFromMap():
		return pointer(a.region(handleRegion, ins.Reference(), 0), 0)
	case ins.OpCode.IsDWordLoad() && ins.Reference() == "" && ins.Constant != 0: // externs are 0 until they are resolved
		return constant(ins.Constant)
	case ins.OpCode.Class() != asm.LdXClass:
		return unknown(Other)
	}
	address := s.registers[ins.Src]
	out := unknown(cmp.Or(address.field, Other))
	for i, l := range address.pointers() {
		l.n += int64(ins.Offset)
		v := a.read(s, l, ins.OpCode.Size().Sizeof())
		if i == 0 {
			out = v
		} else {
			out.merge(v)
		}
	}
	out.exact = out.exact && address.exact && ins.OpCode.Mode() == asm.MemMode
	return out
}

func (a *analyzer) read(s *state, l location, size int) (v value) {
	offset := int(l.n)
	switch {
	case l.region.kind == stackRegion:
		slot, ok := s.stack[offset]
		if !ok {
			return unknown(Other)
		}
		// A helper or a callback may have changed a number through a pointer.
		slot.exact = slot.exact && (slot.pointers() != nil || a.elapsed != 0)
		return slot.value
	case bpfobject.IsReadOnly(l.region.name):
		data := bpfobject.SectionData(a.spec.Maps[l.region.name])
		if !a.useParams || offset < 0 || offset > len(data)-size {
			return unknown(Other)
		}
		var word [8]byte
		copy(word[:size], data[offset:])
		return constant(int64(binary.LittleEndian.Uint64(word[:])))
	}
	if c := l.region.Cells[offset]; c != nil {
		v.Provenance = c.Provenance
	} else if a.isInsideString(l) {
		v.Origin = String
	}
	v.loaded = []location{l}
	return v
}

func (a *analyzer) isInsideString(l location) bool {
	a.steps += len(l.region.Cells) / 8
	for at, c := range l.region.Cells {
		if c.Origin&String != 0 && int(l.n) > at && int(l.n) < at+c.Size {
			return true
		}
	}
	return false
}

func (a *analyzer) store(ins *asm.Instruction, s *state, line string) {
	address, v := offsetPointer(s.registers[ins.Dst], constant(int64(ins.Offset))), s.registers[ins.Src]
	switch op := ins.OpCode.AtomicOp(); {
	case ins.OpCode.Class() == asm.StClass:
		v = constant(ins.Constant)
	case op == asm.AddAtomic || op == asm.FetchAdd:
		v.loaded, v.added, v.subtracted = address.choices, !v.isNegative(), v.isNegative()
		v.byOne, v.byOther = v.classifyIncrement()
		v.Origin |= Other
		if op == asm.FetchAdd {
			s.registers[ins.Src] = unknown(Other)
		}
	case op == asm.CmpXchg:
		s.registers[asm.R0] = unknown(Other)
	case ins.OpCode.Mode() == asm.AtomicMode:
		s.registers[ins.Src] = unknown(Other)
	}
	a.write(s, address, slot{v, ins.OpCode.Size().Sizeof(), line})
}

func (a *analyzer) write(s *state, address value, v slot) {
	for _, l := range address.pointers() {
		offset := int(l.n)
		if l.region.kind != stackRegion {
			record(l, v, address.Provenance)
			continue
		}
		a.steps += len(s.stack) / 8
		maps.DeleteFunc(s.stack, func(at int, _ slot) bool { return at > offset && at-offset < v.size })
		s.stack[offset] = v
	}
}

func record(l location, v slot, index Provenance) {
	c := l.region.Cells[int(l.n)]
	if c == nil {
		c = new(Cell)
		l.region.Cells[int(l.n)] = c
	}
	if c.Origin == 0 || (v.Origin != 0 && v.size > c.Size) {
		c.Size, c.Line = v.size, v.line
	}
	c.Provenance, c.Index = c.join(v.Provenance), c.Index.join(index)
	for _, n := range v.constants() {
		if len(c.Numbers) < maxChoices && !slices.Contains(c.Numbers, n) {
			c.Numbers = append(c.Numbers, n)
		}
	}
	// A value that was computed from the cell's own content updates a counter.
	if slices.Contains(v.loaded, l) {
		c.Incremented = c.Incremented || v.added
		c.ByOne, c.ByOther = c.ByOne || v.byOne, c.ByOther || v.byOther
		c.Decremented = c.Decremented || (v.subtracted && !v.added)
	}
}

// copyMemory records that size bytes are copied to the start of a region.
func (a *analyzer) copyMemory(s *state, to *Region, from value, size int) {
	for _, l := range from.pointers() {
		slots := s.stack
		if l.region.kind != stackRegion {
			slots = make(map[int]slot)
			for at, c := range l.region.Cells {
				slots[at] = slot{value{attributes: attributes{Provenance: c.Provenance}}, c.Size, c.Line}
			}
		}
		a.steps += len(slots)
		for at, v := range slots {
			at -= int(l.n)
			if at >= 0 && at < size {
				record(location{to, int64(at)}, v, Provenance{})
			}
		}
	}
}

// results holds the origins of the values that helpers return.
var results = map[asm.BuiltinFunc]Origin{
	asm.FnKtimeGetNs: Time, asm.FnKtimeGetCoarseNs: Time, asm.FnKtimeGetBootNs: BootTime,
	asm.FnGetCurrentPidTgid: Thread, asm.FnGetCurrentCgroupId: Cgroup, asm.FnSkbCgroupId: Cgroup,
}

// callHelper applies the effects of a helper and returns its result.
func (a *analyzer) callHelper(fn asm.BuiltinFunc, s *state, line string) value {
	arg := &s.registers
	fill := func(buffer asm.Register, o Origin) { // the next argument is the size
		a.write(s, arg[buffer], slot{unknown(o), arg[buffer+1].largest(), line + "\n" + arg[buffer].pointedAt})
	}
	result := unknown(cmp.Or(results[fn], Other))
	switch fn {
	case asm.FnMapLookupElem, asm.FnMapUpdateElem, asm.FnMapDeleteElem:
		return a.accessMap(fn, s)
	case asm.FnProbeRead, asm.FnProbeReadKernel, asm.FnProbeReadUser, asm.FnCopyFromUser:
		fill(1, cmp.Or(arg[3].field, Other))
	case asm.FnGetCurrentComm, asm.FnProbeReadStr, asm.FnProbeReadKernelStr, asm.FnProbeReadUserStr, asm.FnSnprintf:
		fill(1, String)
	case asm.FnDPath:
		fill(2, String)
	case asm.FnSkbLoadBytes, asm.FnSkbLoadBytesRelative:
		fill(3, Other)
	case asm.FnGetStack, asm.FnGetTaskStack:
		fill(2, selectStack(arg[4], KernelStack, UserStack))
	case asm.FnGetStackid:
		for _, name := range a.mapNames(arg[2]) {
			result.Origin, result.Stacks = selectStack(arg[3], KernelStackID, UserStackID), name
		}
	case asm.FnRingbufReserve, asm.FnRingbufReserveDynptr:
		return a.emit(s, a.mapNames(arg[1]), value{}, arg[2])
	case asm.FnRingbufOutput:
		a.emit(s, a.mapNames(arg[1]), arg[2], arg[3])
	case asm.FnPerfEventOutput, asm.FnSkbOutput, asm.FnXdpOutput:
		// Code that supports old kernels also passes its ring buffer here.
		names := slices.DeleteFunc(a.mapNames(arg[2]), func(name string) bool { return a.spec.Maps[name].Type != ebpf.PerfEventArray })
		a.emit(s, names, arg[4], arg[5])
	case asm.FnSeqWrite:
		a.emit(s, []string{a.name}, arg[2], arg[3])
	case asm.FnSeqPrintf, asm.FnSeqPrintfBtf:
		a.emits[emitSite{a.calls, a.name}] = Emit{Output: a.name, Text: true}
	}
	return result
}

func selectStack(flags value, kernel, user Origin) Origin {
	const userStackFlag = 1 << 8 // BPF_F_USER_STACK
	switch {
	case len(flags.constants()) != 1:
		return Other
	case flags.number()&userStackFlag != 0:
		return user
	}
	return kernel
}

func (a *analyzer) mapNames(v value) (names []string) {
	for _, l := range v.pointers() {
		if l.region.kind == handleRegion && a.spec.Maps[l.region.name] != nil {
			names = append(names, l.region.name)
		}
	}
	return names
}

func (a *analyzer) accessMap(fn asm.BuiltinFunc, s *state) (result value) {
	names := a.mapNames(s.registers[1])
	if fn == asm.FnMapLookupElem && s.registers[1].exact && len(names) == 1 && slices.Contains(a.empty, names[0]) {
		return constant(0)
	}
	for _, name := range names {
		m, values := a.spec.Maps[name], a.region(valueRegion, name, 0)
		a.copyMemory(s, a.region(keyRegion, name, 0), s.registers[2], int(m.KeySize))
		switch fn {
		case asm.FnMapLookupElem:
			result.merge(pointer(values, 0))
		case asm.FnMapUpdateElem:
			a.Updated[name] = true
			a.copyMemory(s, values, s.registers[3], int(m.ValueSize))
		default:
			a.Deleted[name] = true
		}
	}
	return result
}

// emit records an event and returns a pointer to it.
func (a *analyzer) emit(s *state, outputs []string, data, size value) (result value) {
	for _, name := range outputs {
		e := Emit{Output: name, Sizes: size.constants(), Event: a.region(eventRegion, name, size.number())}
		if from := data.pointers(); len(from) == 1 && from[0].region.kind == valueRegion && from[0].n == 0 {
			e.Source = from[0].region.name
		}
		a.copyMemory(s, e.Event, data, cmp.Or(size.number(), 1<<20))
		a.emits[emitSite{a.calls, name}] = e
		result.merge(pointer(e.Event, 0))
	}
	return result
}
