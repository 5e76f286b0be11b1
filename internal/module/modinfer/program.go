package modinfer

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"

	"trivet/internal/module/bpfflow"
	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modbundle"
)

// sectionKinds maps libbpf's section prefixes to attach types.
var sectionKinds = map[string]modbundle.Kind{
	"tp": modbundle.Tracepoint, "tracepoint": modbundle.Tracepoint, "tp_btf": modbundle.BTFTracepoint,
	"raw_tp": modbundle.RawTracepoint, "raw_tracepoint": modbundle.RawTracepoint,
	"kprobe": modbundle.Kprobe, "kretprobe": modbundle.Kretprobe, "ksyscall": modbundle.Ksyscall, "kretsyscall": modbundle.Kretsyscall,
	"fentry": modbundle.Fentry, "fexit": modbundle.Fexit, "uprobe": modbundle.Uprobe, "uretprobe": modbundle.Uretprobe,
	"iter": modbundle.Iterator, "lsm": modbundle.LSM,
}

// parseSection returns as much of a declaration as the program's section name gives.
func parseSection(name string, prog *ebpf.ProgramSpec) modbundle.Program {
	prefix, target, _ := strings.Cut(strings.TrimPrefix(prog.SectionName, "?"), "/")
	p := modbundle.Program{Name: name, Attach: sectionKinds[strings.TrimSuffix(strings.TrimSuffix(prefix, ".s"), ".multi")]}
	switch {
	case p.Attach != "":
		p = withSectionTarget(p, target)
	case prog.Type == ebpf.PerfEvent:
		p.Attach = modbundle.Perf
	case prog.Type == ebpf.SocketFilter:
		p.Attach = modbundle.Socket
	case prog.Type == ebpf.XDP && prog.AttachType == ebpf.AttachXDP:
		p.Attach = modbundle.XDP
	case prog.Type == ebpf.SchedCLS && prefix != "netkit":
		p.Attach = cmp.Or(parseDirection(target), parseDirection(name))
	}
	for hookName, hook := range bpfobject.CgroupHooks {
		if hook.Program == prog.Type && hook.Attach == prog.AttachType {
			p.Attach, p.Target = modbundle.Cgroup, hookName
		}
	}
	return p
}

// withSectionTarget returns p with as much of its target as the end of its section name gives.
func withSectionTarget(p modbundle.Program, target string) modbundle.Program {
	if binary, function, ok := strings.Cut(target, ":"); ok && p.IsUprobe() {
		p.Binary, target = binary, function
		if isLoaderRelative(binary) { // the user must name the file
			p.Binary = ""
		}
	}
	// In the name of a Go method, "(*" is no wildcard.
	pattern := strings.ContainsAny(strings.ReplaceAll(target, "(*", ""), "*?")
	if !pattern && !strings.HasPrefix(target, "dummy") { // a loader's placeholder
		p.Target = target
	}
	return p
}

func parseDirection(name string) modbundle.Kind {
	switch in, out := strings.Contains(name, "ingress"), strings.Contains(name, "egress"); {
	case in && !out:
		return modbundle.TCXIngress
	case out && !in:
		return modbundle.TCXEgress
	}
	return ""
}

func (r *resolver) resolvePrograms() error {
	declared := len(r.m.Programs) > 0
	if err := r.selectPrograms(); err != nil {
		return err
	}
	for i := range r.m.Programs {
		p := &r.m.Programs[i]
		section := parseSection(p.Name, r.spec.Programs[p.Name])
		p.Attach, p.Target = cmp.Or(p.Attach, section.Attach), cmp.Or(p.Target, section.Target)
		switch p.Attach {
		case modbundle.Uprobe, modbundle.Uretprobe:
			p.Binary = cmp.Or(p.Binary, section.Binary)
		case modbundle.Perf:
			p.Target, p.Hertz = "", cmp.Or(p.Hertz, 99) // out of step with periodic work
		case modbundle.Iterator:
			p.Every = max(cmp.Or(int(r.Interval.Seconds()), p.Every), 1)
		}
	}
	r.convertKprobes()
	if err := r.applyTargets(); err != nil {
		return err
	}
	if !declared {
		r.orderChains()
	}
	r.pairTwins()
	if declared || len(r.Programs) > 0 {
		return nil
	}
	return r.checkSelection()
}

// selectPrograms lists the programs to attach: those of the manifest or else of the object, narrowed by
// the flags. A program that only a tail call reaches is not attached.
func (r *resolver) selectPrograms() error {
	names := slices.Sorted(maps.Keys(r.spec.Programs))
	if len(r.m.Programs) == 0 {
		r.declarePrograms(names)
	}
	for _, name := range r.programNames() {
		if r.spec.Programs[name] == nil {
			return mismatch("unknown program %q; the object has %s", name, listNames(names))
		}
	}
	for _, name := range r.Programs {
		if !slices.Contains(r.programNames(), name) {
			return mismatch("unknown program %q; the module has %s", name, listNames(r.programNames()))
		}
	}
	if len(r.Programs) > 0 {
		r.dropUnselectedPrograms()
	}
	if n := len(r.m.Programs); n == 0 || n > modbundle.MaxPrograms {
		return mismatch("the object has %d programs, want 1 to %d", n, modbundle.MaxPrograms)
	}
	return nil
}

// declarePrograms adds the object's programs, which have the given names, to the manifest.
func (r *resolver) declarePrograms(names []string) {
	callees := bpfobject.TailCallees(r.spec)
	for _, name := range names {
		// Portable objects have programs for the targets of many kernel versions.
		portable := len(names) > 1 && len(r.Programs) == 0 && !r.usesHeader()
		// libbpf does not load a section whose name starts with "?" by default.
		optional := portable || strings.HasPrefix(r.spec.Programs[name].SectionName, "?")
		if !slices.Contains(callees, name) {
			r.m.Programs = append(r.m.Programs, modbundle.Program{Name: name, Optional: optional})
		}
	}
}

// dropUnselectedPrograms removes the programs that the flags do not name from the manifest.
func (r *resolver) dropUnselectedPrograms() {
	r.m.Programs = slices.DeleteFunc(r.m.Programs, func(p modbundle.Program) bool { return !slices.Contains(r.Programs, p.Name) })
	for i, p := range r.m.Programs {
		if !slices.Contains(r.Programs, p.FallbackFor) {
			// The program that it would replace is not selected.
			r.m.Programs[i].FallbackFor = ""
		}
	}
}

func (r *resolver) programNames() (names []string) {
	for _, p := range r.m.Programs {
		names = append(names, p.Name)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

func lacksTarget(p modbundle.Program) bool {
	if p.IsUprobe() && p.Binary == "" {
		return true
	}
	return p.Target == "" && p.Attach != modbundle.Perf
}

// convertKprobes makes uprobes of the kprobes that get a target of the form BINARY:FUNCTION.
// The kernel does not tell their programs apart, so loaders attach them to either.
func (r *resolver) convertKprobes() {
	hasUprobes := slices.ContainsFunc(r.m.Programs, func(p modbundle.Program) bool { return p.IsUprobe() })
	isFor := func(p modbundle.Program) bool {
		return slices.ContainsFunc(r.Targets, func(pair string) bool {
			name, _, named := strings.Cut(pair, "=")
			return strings.Contains(pair, ":") && (name == p.Name || (!named && !hasUprobes))
		})
	}
	converted := false
	for i, p := range r.m.Programs {
		if userKinds[p.Attach] != "" && isFor(p) {
			r.m.Programs[i].Attach, r.m.Programs[i].Target, converted = userKinds[p.Attach], "", true
		}
	}
	// Their alternatives for kernel functions are left without a target.
	r.m.Programs = slices.DeleteFunc(r.m.Programs, func(p modbundle.Program) bool {
		return converted && p.Target == "" && (p.Attach == modbundle.Fentry || p.Attach == modbundle.Fexit)
	})
}

// applyTargets attaches each program to the targets that name it or, if it has none,
// to the targets that name no program.
func (r *resolver) applyTargets() error {
	targets, err := r.groupTargets()
	if err != nil {
		return err
	}
	var programs []modbundle.Program
	for _, p := range r.m.Programs {
		own := targets[p.Name]
		if own == nil && lacksTarget(p) {
			own = targets[""]
		}
		if own == nil {
			programs = append(programs, r.withDefaultTarget(p))
		}
		// Each target is an attachment of its own.
		for _, target := range own {
			programs = append(programs, withTarget(p, target))
		}
	}
	r.m.Programs = programs
	return nil
}

// groupTargets returns the targets of the flags by the name of their program, which may be empty.
func (r *resolver) groupTargets() (map[string][]string, error) {
	targets := make(map[string][]string)
	for _, pair := range r.Targets {
		name, target, ok := strings.Cut(pair, "=")
		if !ok {
			name, target = "", pair
		}
		if !slices.ContainsFunc(r.m.Programs, func(p modbundle.Program) bool { return p.Name == name || (name == "" && lacksTarget(p)) }) {
			return nil, mismatch("target %q applies to no program; use PROGRAM=TARGET with one of %s", pair, listNames(r.programNames()))
		}
		targets[name] = append(targets[name], target)
	}
	return targets, nil
}

// withDefaultTarget returns p with a target, if it is a socket filter that has none.
func (r *resolver) withDefaultTarget(p modbundle.Program) modbundle.Program {
	switch {
	case p.Attach != modbundle.Socket || p.Target != "":
	case r.gadget != nil:
		p.Target = modbundle.EveryNamespace
	default:
		p.Target = modbundle.AnyInterface
		r.addCaveat("program %s sees the interfaces of the node but no traffic inside a pod; to run it in every pod too, pass --target %s",
			p.Name, modbundle.EveryNamespace)
	}
	return p
}

// directions completes the section "tc", which has none.
var directions = map[string]modbundle.Kind{"ingress": modbundle.TCXIngress, "egress": modbundle.TCXEgress}

func isTCX(p modbundle.Program) bool {
	return p.Attach == modbundle.TCXIngress || p.Attach == modbundle.TCXEgress
}

// orderChains puts TCX programs in the order of their source, because the verdict of one can
// keep the later ones from running.
func (r *resolver) orderChains() {
	line := func(p modbundle.Program) int {
		if insns := r.spec.Programs[p.Name].Instructions; isTCX(p) && len(insns) > 0 {
			if source, ok := insns[0].Source().(*btf.Line); ok {
				return int(source.LineNumber())
			}
		}
		return 0
	}
	slices.SortStableFunc(r.m.Programs, func(a, b modbundle.Program) int { return line(a) - line(b) })
}

func withTarget(p modbundle.Program, target string) modbundle.Program {
	// Both have the same program type, and a loader such as that of funclatency chooses.
	if kind := userKinds[p.Attach]; kind != "" && strings.Contains(target, ":") {
		p.Attach = kind
	}
	if p.IsUprobe() {
		return withUserTarget(p, target)
	}
	if device, direction, _ := strings.Cut(target, ":"); (p.Attach == "" || isTCX(p)) && directions[direction] != "" {
		p.Attach, target = directions[direction], device
	}
	p.Target, p.Optional = cmp.Or(target, p.Target), false
	return p
}

// twinRanks groups the attach types that can observe the same event. Cheaper types
// have lower ranks.
var twinRanks = map[modbundle.Kind]struct {
	group string
	rank  int
}{
	modbundle.BTFTracepoint: {"event", 0}, modbundle.RawTracepoint: {"event", 1}, modbundle.Tracepoint: {"event", 2},
	modbundle.Fentry: {"entry", 0}, modbundle.Kprobe: {"entry", 1},
	modbundle.Fexit: {"exit", 0}, modbundle.Kretprobe: {"exit", 1},
}

// pairTwins makes a program the fallback for a cheaper one that observes the same
// event and uses the same data.
func (r *resolver) pairTwins() {
	programs := r.m.Programs
	if slices.ContainsFunc(programs, func(p modbundle.Program) bool { return p.FallbackFor != "" }) {
		return // the manifest has paired them
	}
	slices.SortStableFunc(programs, func(a, b modbundle.Program) int { return twinRanks[a.Attach].rank - twinRanks[b.Attach].rank })
	event := func(p modbundle.Program) string {
		return twinRanks[p.Attach].group + p.Target[strings.LastIndex(p.Target, "/")+1:]
	}
	for i, p := range programs {
		for _, q := range programs[:i] {
			isCheaper := twinRanks[q.Attach].rank < twinRanks[p.Attach].rank
			if p.Target != "" && event(p) == event(q) && isCheaper && r.shareData(p.Name, q.Name) {
				programs[i].FallbackFor = q.Name
			}
		}
	}
	// An fexit program sees the arguments, so it also replaces a kprobe that only
	// saves them for the kretprobe.
	for i, p := range programs {
		for _, q := range programs {
			if p.Attach == modbundle.Kprobe && p.FallbackFor == "" && q.Attach == modbundle.Kretprobe && q.FallbackFor != "" &&
				p.Target == q.Target && r.shareData(p.Name, q.Name) && !r.shareData(p.Name, q.FallbackFor) {
				programs[i].FallbackFor = q.FallbackFor
			}
		}
	}
}

// shareData reports whether two programs use a common map or writable variable.
func (r *resolver) shareData(a, b string) bool {
	type reference struct {
		name   string
		offset int64
	}
	used := make(map[reference]bool)
	for _, ins := range r.spec.Programs[a].Instructions {
		if name := ins.Reference(); ins.IsLoadFromMap() && !bpfobject.IsReadOnly(name) {
			used[reference{name, ins.Constant}] = true
		}
	}
	for _, ins := range r.spec.Programs[b].Instructions {
		if used[reference{ins.Reference(), ins.Constant}] {
			return true
		}
	}
	return false
}

// checkSelection refuses to attach all programs of an object whose own loader must
// have treated them differently.
func (r *resolver) checkSelection() error {
	var sampled []string
	for _, p := range r.m.Programs {
		if p.Attach == modbundle.Perf {
			sampled = append(sampled, p.Name)
		}
	}
	if len(sampled) > 1 {
		return incomplete("programs %s probably expect different perf events, but only the CPU clock is supported", listNames(sampled)).
			WithHint("select the programs that sample time with --program")
	}
	for _, name := range r.mapNames() {
		if m := r.spec.Maps[name]; m.Type == ebpf.ProgramArray && len(m.Contents) == 0 && r.mayUse(name) {
			return incomplete("the object expects its loader to fill the program array %s", name).
				WithHint("initialize the array with .values, or select programs that work without it with --program")
		}
	}
	return nil
}

// mayUse reports whether code that runs with the module's parameters may refer to a map.
func (r *resolver) mayUse(name string) bool {
	facts, err := bpfflow.Analyze(r.spec, append(r.programNames(), bpfobject.TailCallees(r.spec)...), true)
	return err != nil || facts.Uses(name)
}

func (r *resolver) checkPrograms() error {
	for _, p := range r.m.Programs {
		prog := r.spec.Programs[p.Name]
		switch undefined := findUndefinedFunction(prog); {
		case slices.Contains([]string{"memcmp", "bcmp", "memcpy", "memmove", "memset"}, undefined):
			return mismatch("program %s calls %s, which eBPF lacks and the compiler did not inline", p.Name, undefined).
				WithHint("replace the call, or that of its __builtin_ form, with a loop; " +
					"a newer clang may inline it if the size is constant")
		case undefined != "":
			return mismatch("program %s calls %s, which the object does not define", p.Name, undefined).
				WithHint("define it in the source; " +
					"if it is a macro of libbpf, compile with newer headers and -Werror=implicit-function-declaration")
		case p.Attach == "" && prog.Type == ebpf.SchedCLS:
			return incomplete("program %s (section %q) has no direction", p.Name, prog.SectionName).
				WithHint("pass --target %s=INTERFACE:ingress, or INTERFACE:egress", p.Name)
		case p.Attach == "":
			return incomplete("program %s has the unsupported section %q", p.Name, prog.SectionName).
				WithHint("select other programs with --program, or set its attach and target in a --manifest")
		case lacksTarget(p):
			return incomplete("section %q does not say where to attach program %s", prog.SectionName, p.Name).
				WithHint("pass --target [PROGRAM=]%s, or select other programs with --program", describeTarget(p))
		case p.Attach.NeedsPrivilege() && !r.m.Privileged:
			return incomplete("program %s has the attach type %s, which can change system behavior", p.Name, p.Attach).
				WithHint("pass --privileged, or set privileged: true in module.yaml")
		}
	}
	return nil
}

// findUndefinedFunction returns a function that prog calls but lacks, or "". Before
// version 16, clang compiles an unknown macro to such a call.
func findUndefinedFunction(prog *ebpf.ProgramSpec) string {
	defined := make(map[string]bool)
	for _, ins := range prog.Instructions {
		defined[ins.Symbol()] = true
	}
	for _, ins := range prog.Instructions {
		if ins.IsFunctionCall() && !defined[ins.Reference()] {
			return ins.Reference()
		}
	}
	return ""
}

func describeTarget(p modbundle.Program) string {
	switch p.Attach {
	case modbundle.Uprobe, modbundle.Uretprobe:
		return "BINARY:FUNCTION"
	case modbundle.XDP, modbundle.TCXIngress, modbundle.TCXEgress:
		return "INTERFACE"
	case modbundle.Tracepoint:
		return "GROUP/EVENT"
	}
	return "NAME"
}
