package gadget

import (
	"slices"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"

	"trivet/internal/module/bpfobject"
)

// Names from Inspektor Gadget's headers.
const (
	// SocketsMap is where the loader records the process that owns each socket.
	SocketsMap = "gadget_sockets"
	// LossSuffix follows the name of a ring buffer in that of a per-CPU array, whose only
	// element counts the events that did not fit.
	LossSuffix = "_lost_samples"
	// KernelStacks and UserStacks are stack trace maps.
	KernelStacks = "ig_kstack"
	UserStacks   = "ig_ustack"
	// BuildIDs holds the files of user stacks, on request.
	BuildIDs = "ig_build_id"
)

// A Source is a declared output, which Inspektor Gadget calls a data source.
type Source struct {
	Name string
	// From names a buffer, a map, or iterator programs separated by commas.
	From string
	// Struct names the type of an event. It is empty for a map.
	Struct string
}

// An Object holds the declarations of a gadget's eBPF object.
type Object struct {
	Sources []Source
	// IteratedMaps names the maps that iterator programs run over.
	IteratedMaps []string
}

// Read returns the declarations in spec, or nil if it is no gadget.
func Read(spec *ebpf.CollectionSpec) (o *Object) {
	for _, v := range bpfobject.Variables(spec) {
		declaration, ok := strings.CutPrefix(v.Name, "gadget_")
		if !ok {
			continue
		}
		kind, rest, _ := strings.Cut(declaration, "_")
		if o == nil && slices.Contains([]string{"tracer", "mapiter", "iter", "snapshotter", "topper", "mapelem", "param", "filter"}, kind) {
			o = new(Object)
		}
		// Snapshotters and toppers are the older forms of iterators and map iterators.
		switch args := strings.Split(rest, "___"); {
		case kind == "tracer" && len(args) == 3:
			o.Sources = append(o.Sources, Source{Name: args[0], From: args[1], Struct: args[2]})
		case (kind == "mapiter" || kind == "topper") && len(args) == 2:
			o.Sources = append(o.Sources, Source{Name: args[0], From: args[1]})
		case (kind == "iter" || kind == "snapshotter") && len(args) >= 3:
			o.Sources = append(o.Sources, Source{Name: args[0], From: strings.Join(args[2:], ","), Struct: args[1]})
		case kind == "mapelem" && len(args) == 2:
			o.IteratedMaps = append(o.IteratedMaps, args[1])
		}
	}
	return o
}

// Find returns the source that reads a buffer, a map or an iterator. o may be nil.
func (o *Object) Find(from string) (Source, bool) {
	if o != nil {
		for _, s := range o.Sources {
			if s.From == from || slices.Contains(strings.Split(s.From, ","), from) {
				return s, true
			}
		}
	}
	return Source{}, false
}

// RelocationTargets returns the types that programs access with CO-RE although they belong
// to the loader and not to the kernel. They keep the layout that they were compiled with.
func RelocationTargets(spec *ebpf.CollectionSpec) ([]*btf.Spec, error) {
	sockets := spec.Maps[SocketsMap]
	if sockets == nil || sockets.Value == nil {
		return nil, nil
	}
	b, err := btf.NewBuilder([]btf.Type{sockets.Value}, nil)
	if err != nil {
		return nil, err
	}
	types, err := b.Spec()
	return []*btf.Spec{types}, err
}
