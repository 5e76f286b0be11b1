package modinfer

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/cilium/ebpf/btf"

	"trivet/internal/module/bpfflow"
	"trivet/internal/module/bpfobject"
	"trivet/internal/module/gadget"
	"trivet/internal/module/modbundle"
	"trivet/rowset"
)

// gadgetTypes holds the columns for the integer types of Inspektor Gadget's types.h. Without
// a Type, a column keeps that of the integer.
var gadgetTypes = map[string]modbundle.Column{
	"gadget_timestamp":  {Type: "bootTime"},
	"gadget_duration":   {Type: "duration"},
	"gadget_bytes":      {Unit: "bytes"},
	"gadget_errno":      {Names: modbundle.ErrnoNames, NullIf: "0"},
	"gadget_signal":     {Names: modbundle.SignalNames},
	"gadget_syscall":    {Names: modbundle.SyscallNames, NullIf: "-1"},
	"gadget_file_flags": {Names: modbundle.OpenFlagNames, Flags: true},
	"gadget_mntns_id":   {}, "gadget_netns_id": {},
	"gadget_counter__u32": {Aggregate: modbundle.Counter}, "gadget_counter__u64": {Aggregate: modbundle.Counter},
	"gadget_gauge__u32": {Aggregate: modbundle.Gauge}, "gadget_gauge__u64": {Aggregate: modbundle.Gauge},
	"gadget_kernel_stack": {Type: modbundle.KernelStackID, Stacks: gadget.KernelStacks},
}

// processTypes lists the types of the fields that describe a process.
var processTypes = []string{
	"gadget_pid", "gadget_tid", "gadget_ppid", "gadget_ptid", "gadget_comm", "gadget_pcomm", "gadget_uid", "gadget_gid", "gadget_mntns_id",
}

var ipProtocols = map[string]string{"1": "ICMP", "6": "TCP", "17": "UDP", "58": "ICMPv6", "132": "SCTP"}

// gadgetType returns the name of Inspektor Gadget's type for l or its elements, or "".
func (l *leaf) gadgetType() string {
	t := l.declared
	if array, ok := btf.UnderlyingType(t).(*btf.Array); ok {
		t = array.Type
	}
	_, names := bpfobject.Unwrap(t)
	if i := slices.IndexFunc(names, func(name string) bool { return strings.HasPrefix(name, "gadget_") }); i >= 0 {
		return names[i]
	}
	return ""
}

// applyGadgetTypes replaces the guessed types of the leaves with the types that a gadget declares.
func (r *resolver) applyGadgetTypes(leaves []leaf) []leaf {
	if r.gadget == nil {
		return leaves
	}
	source, declared := r.gadget.Find(r.m.Source())
	info := r.metadata.Sources[source.Name]
	for i := range leaves {
		l := &leaves[i]
		field := strings.TrimSuffix(l.Field, "_raw")
		described := cmp.Or(info.Fields[field], info.Fields[l.Field]).Annotations
		l.Name, l.Description = field, shorten(described.Description)
		l.applyGadgetType(r.m.Poll != nil)
		l.applyGadgetMember()
		if strings.HasPrefix(l.gadgetType(), "gadget_histogram_slot") && r.m.Poll != nil {
			r.applyGadgetHistogram(l, described.Unit)
		}
		if l.Type.StackRole() != "" && l.cell.Origin&(bpfflow.KernelStackID|bpfflow.UserStackID) == 0 {
			l.omitted = true // a parameter turns it off, and its 0 would name another stack
		}
	}
	if rest := info.Annotations; rest.Rest != "" && r.m.Framing == modbundle.Variable {
		leaves = append(leaves, leaf{fixed: true, Column: modbundle.Column{
			Name:   rest.Rest,
			Field:  rest.Rest,
			Type:   modbundle.ArrayOf("bytes", modbundle.MaxLength),
			Offset: new(r.m.Size),
			Length: rest.RestLength,
		}})
	}
	r.reportMissingFields(leaves, info)
	r.omitSocketOwner(leaves)
	if declared && r.m.Poll != nil && r.m.Poll.Map != "" && bpfobject.IsHash(r.spec.Maps[source.From].Type) {
		// The gadget expects its map to be emptied at each read. Counters get the same
		// effect from their differences, without losing concurrent increments.
		r.m.Poll.Drain = !slices.ContainsFunc(leaves, func(l leaf) bool { return l.Aggregate == modbundle.Counter || l.IsHistogram() })
	}
	return leaves
}

func (l *leaf) applyGadgetType(polled bool) {
	if enum, ok := btf.UnderlyingType(l.declared).(*btf.Enum); ok && enum.Name != "" && l.HasNames() {
		l.Flags, l.Names = strings.HasSuffix(enum.Name, "_set"), modbundle.NameSource(modbundle.KernelEnumPrefix+enum.Name)
	}
	c, ok := gadgetTypes[l.gadgetType()]
	raw := describeScalar(l.declared).Type
	c.Type = cmp.Or(c.Type, raw)
	if !ok || !raw.IsInteger() || c.Size() != l.Size() {
		return
	}
	if c.Type == "bootTime" && l.cell.Origin == bpfflow.Time {
		c.Type = "time" // the gadget reads another clock than its type requires
	}
	l.Type, l.Unit, l.Names, l.Flags, l.NullIf, l.Stacks, l.fixed = c.Type, c.Unit, c.Names, c.Flags, c.NullIf, c.Stacks, true
	if polled && !l.Key {
		l.Aggregate = cmp.Or(c.Aggregate, l.Aggregate)
	}
}

// applyGadgetMember handles the members of Inspektor Gadget's structs.
func (l *leaf) applyGadgetMember() {
	switch l.owner + "." + l.base() {
	case "gadget_l4endpoint_t.port":
		l.Type = "u16" // in host order, however it was computed
	case "gadget_l4endpoint_t.proto_raw":
		l.Enum, l.NullIf = ipProtocols, "0"
	case "gadget_l4endpoint_t.version", "gadget_l3endpoint_t.version":
		l.Hidden = true
	case "gadget_user_stack.stack_id":
		l.Name, l.Type, l.Stacks = strings.TrimSuffix(strings.TrimSuffix(l.parent(), "."), "_raw"), modbundle.UserStackID, gadget.UserStacks
	default:
		// The other members serve Inspektor Gadget's symbolizer.
		l.omitted = l.omitted || l.owner == "gadget_user_stack"
	}
}

// applyGadgetHistogram sets the scale of a histogram, and its unit unless the program shows it.
func (r *resolver) applyGadgetHistogram(l *leaf, unit string) {
	index := l.cell.Index
	l.Histogram, l.Step, l.Aggregate, l.omitted, l.Unit = modbundle.Log2, 0, "", false, timeUnit(index)
	// The function that gave 0 a slot of its own is inlined, so only its source lines remain.
	for _, prog := range r.spec.Programs {
		for _, ins := range prog.Instructions {
			if line := ins.Source(); line != nil && strings.Contains(line.String(), "log2(v) + 1") {
				l.Histogram = modbundle.BitLength
			}
		}
	}
	if l.Unit == "" && (unit == "µs" || unit == "us") {
		l.Unit = map[uint64]string{0: "us", 1e3: "ms"}[index.Divisor] // a parameter may divide the value
	}
}

// reportMissingFields names the fields in gadget.yaml that only the gadget's guest would add.
func (r *resolver) reportMissingFields(leaves []leaf, info gadget.SourceInfo) {
	var missing []string
	for _, field := range slices.Sorted(maps.Keys(info.Fields)) {
		field = strings.TrimSuffix(field, "_raw")
		exists := slices.ContainsFunc(leaves, func(l leaf) bool { return l.Name == field || strings.HasPrefix(l.Name, field+".") })
		// Inspektor Gadget adds the names of pods itself, as trivet does.
		if !exists && !strings.HasPrefix(field, "k8s") && !strings.HasPrefix(field, "runtime") && !slices.Contains(missing, field) {
			missing = append(missing, field)
		}
	}
	if len(missing) > 0 && r.Gadget.HasGuest {
		r.addCaveat("these fields of the gadget are missing, because no eBPF program computes them: %s", listNames(missing))
	}
}

// omitSocketOwner leaves out the fields that a gadget copies from [gadget.SocketsMap]. They
// would all be zero, which is a valid ID.
func (r *resolver) omitSocketOwner(leaves []leaf) {
	if !r.facts.Uses(gadget.SocketsMap) {
		return
	}
	fromTask := slices.ContainsFunc(leaves, func(l leaf) bool { return l.cell.Origin&(bpfflow.Process|bpfflow.Thread) != 0 })
	omitted := false
	for i := range leaves {
		l := &leaves[i]
		ofProcess := slices.Contains(processTypes, l.gadgetType()) || l.Field == "cwd" || l.Field == "exepath"
		if ofProcess && !fromTask {
			l.omitted, l.Role, omitted = true, modbundle.RoleNone, true
		} else if l.Type.Logical() == rowset.Duration {
			l.NullIf = "0" // requests are matched by process
		}
	}
	if omitted {
		r.addCaveat("trivet does not tell gadgets which process owns a socket: rows have no process, " +
			"durations that need one are NULL, and filters by process do not work")
	}
}
