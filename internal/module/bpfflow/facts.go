package bpfflow

import (
	"slices"
	"strings"
)

// Origin is a set of sources of a value. A constant has none.
type Origin uint32

// Origins.
const (
	Other         Origin = 1 << iota
	Time                 // bpf_ktime_get_ns
	BootTime             // bpf_ktime_get_boot_ns
	Elapsed              // computed from the difference of two times
	Thread               // bpf_get_current_pid_tgid
	Process              // its upper half
	Cgroup               // bpf_get_current_cgroup_id
	String               // a helper that writes a NUL-terminated string
	BigEndian            // a kernel field of a type such as __be16
	HostOrder            // any other kernel field
	Swapped              // a conversion from network order
	KernelStack          // bpf_get_stack
	UserStack            // the same with BPF_F_USER_STACK
	KernelStackID        // bpf_get_stackid
	UserStackID          // the same with BPF_F_USER_STACK
	Shifted              // computed with a shift by a variable amount
	Counted              // computed from constants that depend on control flow
	Scaled               // an elapsed time that was multiplied, or divided by a power of two
	negated
)

// Provenance describes how a value was computed.
type Provenance struct {
	Origin Origin
	// Divisor is the product of the constants that divided the value, or 0.
	Divisor uint64
	// Stacks names the map of a stack ID.
	Stacks string
}

func (p Provenance) join(q Provenance) Provenance {
	return Provenance{p.Origin | q.Origin, max(p.Divisor, q.Divisor), max(p.Stacks, q.Stacks)}
}

// IsLogarithm reports whether the value looks like the result of an integer log2,
// which either shifts by a computed amount or counts in branches.
func (p Provenance) IsLogarithm() bool { return p.Origin&(Shifted|Counted) != 0 }

// A Cell describes the writes to one offset of a region.
type Cell struct {
	Provenance
	// Size is the length of the write in bytes, and Line its source code. Writes of
	// computed values take precedence over writes of constants.
	Size int
	Line string
	// Incremented and Decremented report updates relative to the previous value.
	Incremented, Decremented bool
	// ByOne and ByOther report increments by the constant 1 and by anything else.
	ByOne, ByOther bool
	// Numbers lists some of the constants that are written.
	Numbers []int
	// Index describes the last variable that was added to the offset, if any.
	Index Provenance
}

// A Region is the key or value of a map, a data section, or an event.
type Region struct {
	Cells map[int]*Cell // by offset
	kind  regionKind
	name  string // of the map
}

type regionKind int

const (
	stackRegion regionKind = iota
	handleRegion
	keyRegion
	valueRegion
	eventRegion
	codeRegion // offsets are instruction indexes
)

// Summarize merges the cells that start in a range, and reports whether there are any.
// r may be nil.
func (r *Region) Summarize(offset, size int) (sum Cell, written bool) {
	if r == nil {
		return sum, false
	}
	for at, c := range r.Cells {
		if at >= offset && at-offset < size {
			sum.Provenance, sum.Index = sum.join(c.Provenance), sum.Index.join(c.Index)
			sum.Incremented, sum.Decremented = sum.Incremented || c.Incremented, sum.Decremented || c.Decremented
			sum.ByOne, sum.ByOther = sum.ByOne || c.ByOne, sum.ByOther || c.ByOther
			written = true
			if at == offset {
				sum.Size, sum.Line = c.Size, c.Line
			}
		}
	}
	return sum, written
}

// An Emit is a call that outputs an event.
type Emit struct {
	// Output names the ring buffer, perf event array or iterator program.
	Output string
	// Sizes lists the possible sizes in bytes. It is empty if the size is computed.
	Sizes []int
	// Source names the map whose value is the event, if any.
	Source string
	// Text reports that an iterator prints formatted text.
	Text  bool
	Event *Region
}

// Facts holds the results of an analysis. The zero value has none.
type Facts struct {
	Emits []Emit
	// Updated and Deleted hold the maps whose entries the programs set and delete.
	Updated, Deleted map[string]bool
	regions          map[regionID]*Region
	reached          map[string][]bool // by program and instruction index
}

// Reaches reports whether the instruction of a program with index i can run.
func (f *Facts) Reaches(program string, i int) bool {
	return i < len(f.reached[program]) && f.reached[program][i]
}

// Uses reports whether code that can run refers to the named map.
func (f *Facts) Uses(name string) bool {
	return f.regions[regionID{kind: handleRegion, name: name}] != nil
}

type regionID struct {
	kind regionKind
	name string
	size int // of an event
}

// Find returns the key or value that r describes in another analysis. It may be nil.
func (f *Facts) Find(r *Region) *Region { return f.regions[regionID{kind: r.kind, name: r.name}] }

// Key describes the keys of a map. It may be nil.
func (f *Facts) Key(name string) *Region { return f.regions[regionID{kind: keyRegion, name: name}] }

// Value describes the values of a map or a data section. It may be nil.
func (f *Facts) Value(name string) *Region { return f.regions[regionID{kind: valueRegion, name: name}] }

// EmitsTo returns the calls that write to any of the outputs, which are separated by commas.
func (f *Facts) EmitsTo(outputs string) []Emit {
	names := strings.Split(outputs, ",")
	return slices.DeleteFunc(slices.Clone(f.Emits), func(e Emit) bool { return !slices.Contains(names, e.Output) })
}

func (f *Facts) region(kind regionKind, name string, size int) *Region {
	id := regionID{kind, name, size}
	if f.regions[id] == nil {
		f.regions[id] = &Region{Cells: make(map[int]*Cell), kind: kind, name: name}
	}
	return f.regions[id]
}
