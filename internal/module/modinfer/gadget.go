package modinfer

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/cilium/ebpf"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/bpfobject"
	"trivet/internal/module/gadget"
	"trivet/internal/module/modbundle"
	"trivet/internal/slicesx"
	"trivet/internal/stringsx"
)

// readGadget applies gadget.yaml if the object is a gadget. The manifest and the flags take
// precedence.
func (r *resolver) readGadget() (err error) {
	r.gadget = gadget.Read(r.spec)
	if r.gadget == nil {
		return nil
	}
	r.metadata, err = gadget.ParseMetadata(r.Gadget.Metadata)
	if err != nil {
		return errs.Errorf(codes.InvalidArgument, "%w", err)
	}
	if r.metadata.Name != "" && r.m.Name == deriveName(r.Name) {
		r.m.Name = deriveName(r.metadata.Name)
	}
	r.m.Description = cmp.Or(r.m.Description, shorten(r.metadata.Description))
	r.translateParams()
	for _, v := range bpfobject.Params(r.spec) {
		param, ok := r.metadata.Params.EBPF[v.Name]
		// Inspektor Gadget's headers turn user stacks off, even for a profile that consists of them.
		if v.Name == "collect_ustack" && r.profilesUserStacks() {
			param.Default, ok = cmp.Or(param.Default, "true"), true
		}
		if ok {
			r.applyGadgetParam(v, param)
		}
	}
	return nil
}

// profilesUserStacks reports whether gadget.yaml declares a profile with user stacks.
func (r *resolver) profilesUserStacks() bool {
	for _, s := range r.metadata.Sources {
		if fields := s.Annotations.StackFields; strings.Contains(fields, "user_stack") || strings.Contains(fields, "ustack") {
			return true
		}
	}
	return false
}

// shorten makes a description fit a manifest.
func shorten(text string) string {
	const maxBytes = 240
	return stringsx.Truncate(strings.Join(strings.Fields(text), " "), maxBytes)
}

// translateParams replaces the names that Inspektor Gadget's users know with the names of the
// variables.
func (r *resolver) translateParams() {
	variables := make(map[string]string)
	for _, v := range bpfobject.Params(r.spec) {
		// The common filters, such as targ_pid, are not listed in gadget.yaml.
		variables[strings.ReplaceAll(strings.TrimPrefix(v.Name, "targ_"), "_", "-")] = v.Name
	}
	for name, param := range r.metadata.Params.EBPF {
		variables[param.Key] = name
	}
	given := r.Params
	r.Params = make(map[string]modbundle.Literal)
	for name, value := range given {
		if _, exact := bpfobject.FindVariable(r.spec, name); !exact {
			name = cmp.Or(variables[name], name)
		}
		r.Params[name] = value
	}
}

func (r *resolver) applyGadgetParam(v bpfobject.Variable, param gadget.Param) {
	if r.m.ParamHelp == nil {
		r.m.ParamHelp = make(map[string]string)
	}
	if help := cmp.Or(r.m.ParamHelp[v.Name], shorten(param.Description)); help != "" {
		r.m.ParamHelp[v.Name] = help
	}
	_, declared := r.m.Params[v.Name]
	if _, given := r.Params[v.Name]; given || declared || param.Default == "" {
		return
	}
	// An invalid default is kept too, so that resolveParams reports it.
	compiled := bytes.Clone(v.Value)
	if err := bpfobject.SetParam(r.spec, v.Name, param.Default); err != nil || !bytes.Equal(compiled, v.Value) {
		r.Params[v.Name] = modbundle.Literal(param.Default)
	}
}

// findGadgetOutputs returns the declared sources that the programs write to.
func (r *resolver) findGadgetOutputs() (found outputs) {
	for _, s := range r.gadget.Sources {
		switch {
		case s.Struct != "" && len(r.facts.EmitsTo(s.From)) > 0:
			// --program may have left out some of the iterators.
			parts := slicesx.Filter(strings.Split(s.From, ","), func(name string) bool { return len(r.facts.EmitsTo(name)) > 0 })
			found.events = append(found.events, strings.Join(parts, ","))
		case s.Struct == "" && r.isWritten(s.From):
			found.counters = append(found.counters, s.From)
		}
	}
	return found
}

func (r *resolver) isWritten(name string) bool {
	values := r.facts.Value(name)
	return r.facts.Updated[name] || (values != nil && len(values.Cells) > 0)
}

// checkGadget refuses a gadget whose rows would come from outside its eBPF programs, and
// records caveats for a gadget that works only in part. It needs r.facts.
func (r *resolver) checkGadget() error {
	if r.gadget == nil {
		return nil
	}
	for _, name := range r.mapNames() {
		isRead := r.facts.Value(name) != nil || slices.Contains(r.gadget.IteratedMaps, name)
		if isRead && r.spec.Maps[name].Pinning == ebpf.PinByName && !r.isWritten(name) {
			return errs.Errorf(codes.InvalidArgument,
				"the gadget reads the pinned map %s, which another process must fill, but a module shares no maps", name)
		}
	}
	if len(r.gadget.Sources) == 0 && r.Output == "" && r.m.Source() == "" {
		return errs.Errorf(codes.InvalidArgument, "the gadget declares no tracer, iterator or map iterator; "+
			"its rows come from a WASM program for Inspektor Gadget, which trivet does not run")
	}
	if r.Gadget.HasGuest {
		r.reportGadgetGuest()
	}
	return nil
}

// reportGadgetGuest records a caveat that lists what the gadget loses without its WASM program.
func (r *resolver) reportGadgetGuest() {
	var lost []string
	for _, name := range slices.Sorted(maps.Keys(r.metadata.Sources)) {
		if !slices.ContainsFunc(r.gadget.Sources, func(s gadget.Source) bool { return s.Name == name }) {
			lost = append(lost, "; its output "+name+" is missing")
		}
	}
	for _, name := range slices.Sorted(maps.Keys(r.metadata.Params.WASM)) {
		lost = append(lost, "; its parameter "+name+" has no effect")
	}
	r.addCaveat("the gadget's WASM program does not run, so rows are as the eBPF programs wrote them%s", strings.Join(lost, ""))
}

// isIdleGadgetMap reports whether a map from Inspektor Gadget's headers stays empty. At their
// declared sizes, they take from 10 to 130 MiB each.
func (r *resolver) isIdleGadgetMap(name string) bool {
	optional := slices.Contains([]string{gadget.KernelStacks, gadget.UserStacks, gadget.BuildIDs}, name)
	return r.gadget != nil && (name == gadget.SocketsMap || (optional && !r.mayUse(name)))
}
