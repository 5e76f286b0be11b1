package modinfer

import (
	"cmp"
	"slices"
	"strings"

	"github.com/cilium/ebpf"

	"trivet/internal/config"
	"trivet/internal/module/bpfflow"
	"trivet/internal/module/bpfobject"
	"trivet/internal/module/gadget"
	"trivet/internal/module/modbundle"
)

func isEventMap(m *ebpf.MapSpec) bool {
	return m != nil && (m.Type == ebpf.RingBuf || m.Type == ebpf.PerfEventArray)
}

// outputs lists the candidates for a module's tables, most likely first.
type outputs struct{ events, counters, prints, others []string }

func (o outputs) all() []string { return slices.Concat(o.events, o.counters, o.prints, o.others) }

// reportUnfilledMaps warns about filters and settings that the object's own loader
// would store in maps.
func (r *resolver) reportUnfilledMaps() {
	for _, name := range r.mapNames() {
		m, values := r.spec.Maps[name], r.facts.Value(name)
		isOnlyRead := values != nil && len(values.Cells) == 0 && !r.facts.Updated[name]
		if !isOnlyRead || len(m.Contents) > 0 {
			continue
		}
		if m.Type != ebpf.PerCPUArray && !r.usesHeader() && name != gadget.SocketsMap {
			r.warnf("the programs read map %s, which stays empty because none of them writes to it", name)
		}
	}
}

// analyze sets r.facts and returns the outputs that the programs write to.
func (r *resolver) analyze() (found outputs) {
	programs := append(r.programNames(), bpfobject.TailCallees(r.spec)...)
	// If the parameters turn all output off, a second analysis that ignores them still finds the tables.
	for _, useParams := range []bool{true, false} {
		var err error
		r.facts, err = bpfflow.Analyze(r.spec, programs, useParams)
		if err != nil {
			r.warnf("%v; counters, times and byte orders must be declared in the manifest", err)
			r.facts = new(bpfflow.Facts)
			break
		}
		if found = r.findOutputs(); len(found.all()) > 0 {
			if !useParams {
				r.warnf("the programs produce no output with these parameters; `trivet module inspect` lists them")
			}
			return found
		}
	}
	// The analysis has shown no output, so every event buffer is a candidate.
	return outputs{events: slices.DeleteFunc(r.mapNames(), func(name string) bool { return !isEventMap(r.spec.Maps[name]) })}
}

func (r *resolver) findOutputs() (found outputs) {
	if r.gadget != nil && len(r.gadget.Sources) > 0 {
		return r.findGadgetOutputs()
	}
	for _, e := range r.facts.Emits {
		if e.Output == bpfobject.PrintMap {
			found.prints = []string{e.Output}
		} else {
			found.events = append(found.events, e.Output)
		}
	}
	slices.Sort(found.events)
	found.events = slices.Compact(found.events)
	for _, name := range r.mapNames() {
		m := r.spec.Maps[name]
		switch cell, written := r.facts.Value(name).Summarize(0, int(m.ValueSize)); {
		case !written || !bpfobject.IsPollable(m.Type):
			continue
		case cell.Incremented && !r.facts.Deleted[name]: // programs delete their temporary state
			found.counters = append(found.counters, name)
		default:
			found.others = append(found.others, name)
		}
	}
	counters, others := r.listWrittenVariables()
	if counters != nil {
		found.counters = append(found.counters, strings.Join(counters, ","))
	}
	if others != nil {
		found.others = append(found.others, strings.Join(others, ","))
	}
	return found
}

// listWrittenVariables returns the names of the variables that the programs increment, and of the others that
// they write.
func (r *resolver) listWrittenVariables() (counters, others []string) {
	for _, v := range r.variables {
		if cell, written := r.facts.Value(v.Section).Summarize(v.Offset, len(v.Value)); cell.Incremented {
			counters = append(counters, v.Name)
		} else if written {
			others = append(others, v.Name)
		}
	}
	return counters, others
}

func (r *resolver) iterates() bool {
	return slices.ContainsFunc(r.m.Programs, func(p modbundle.Program) bool { return p.Attach == modbundle.Iterator })
}

func (r *resolver) setOutput(name string, found outputs) error {
	m := r.spec.Maps[name]
	isIterator := r.iterates() && r.spec.Programs[strings.Split(name, ",")[0]] != nil
	if isEventMap(m) || isIterator {
		r.m.Events, r.m.Poll = name, nil
		return nil
	}
	poll := cmp.Or(r.m.Poll, new(modbundle.Poll))
	poll.Map, poll.Variables, poll.Every = name, nil, cmp.Or(config.Duration(r.Interval), poll.Every)
	if m == nil || !bpfobject.IsPollable(m.Type) {
		// Anything but a pollable map can only be a list of variables.
		poll.Map, poll.Variables = "", strings.Split(name, ",")
	}
	if len(poll.Variables) > modbundle.MaxColumns {
		return incomplete("the programs write to %d variables", len(poll.Variables)).WithHint("select some with --map")
	}
	for _, variable := range poll.Variables {
		if _, ok := bpfobject.FindVariable(r.spec, variable); !ok {
			return mismatch("%q is not an event buffer, hash map, array or variable; the programs write to %s",
				variable, listNames(found.all()))
		}
	}
	if r.hasGuest {
		return mismatch("a guest processes events, but %s is polled", name)
	}
	r.m.Events, r.m.Poll = "", poll
	return nil
}

// warnUncombined names the numbers of a per-CPU map that are read from only one CPU.
func (r *resolver) warnUncombined() {
	if r.m.Poll == nil || r.m.Poll.Map == "" || !bpfobject.IsPerCPU(r.spec.Maps[r.m.Poll.Map].Type) {
		return
	}
	var names []string
	for _, c := range r.m.Columns {
		numeric := c.Type.IsInteger() || c.Type == "duration"
		if numeric && !c.Key && !c.Hidden && c.Role == "" && c.Aggregate == "" {
			names = append(names, c.Name)
		}
	}
	if len(names) > 0 {
		r.warnf("rows have one CPU's value of %s; to combine all CPUs, set aggregate in a manifest", listNames(names))
	}
}
