//go:build linux

package ebpf

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"github.com/cilium/ebpf/features"
	"golang.org/x/sys/unix"

	"trivet/internal/feature"
	"trivet/internal/module/bpfobject"
	"trivet/internal/module/gadget"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modpolicy"
	"trivet/modules"
	"trivet/node/observe/pods/tasks"
	"trivet/node/support"
)

// A Host is the process that keeps its privileges while a module runs. It receives
// copies of descriptors.
type Host interface {
	// ShareCounter passes the counter map for [OpenCounter].
	ShareCounter(fd int) error
	// ShareMarks passes the map for [OpenMarks].
	ShareMarks(fd int) error
	// ShareSkips passes the map for [OpenSkips].
	ShareSkips(fd int) error
	// Attach passes a uprobe or a network program for the host to attach until the result
	// is closed. Their targets come and go, and a packet socket would let its owner send.
	Attach(decl modbundle.Program, fd int) (io.Closer, error)
	// StartIterators passes the link of an iterator for [OpenIterators], because a worker cannot
	// enter namespaces. NextIterator returns the files one by one, and then nil.
	StartIterators(decl modbundle.Program, fd int) error
	NextIterator() (*os.File, error)
}

// Loader loads modules. It is safe for concurrent use.
type Loader struct {
	// Limits bounds the memory of maps.
	Limits modpolicy.Limits
	// Host is required for modules with uprobes.
	Host Host
	// Scoped lets the Host tell the programs which processes to skip.
	Scoped bool

	// types caches the kernel's BTF, which is slow to parse.
	types *btf.Cache
}

// NewLoader returns a Loader with an empty BTF cache.
func NewLoader() *Loader { return &Loader{types: btf.NewCache()} }

// Load loads the bundle's programs into the kernel without attaching them. Errors
// are of type [trivet/internal/errs.Error].
func (l *Loader) Load(b *modbundle.Bundle) (*Probe, error) {
	if err := support.Check(feature.Modules); err != nil {
		return nil, err
	}
	object := b.Object(runtime.GOARCH)
	if object == nil {
		return nil, newError(ReasonSupport, "",
			fmt.Errorf("bundle has no object for %s; build it on that architecture, without --source-only", runtime.GOARCH))
	}
	spec, err := bpfobject.Parse(object)
	if err == nil {
		err = configure(spec, b.Manifest)
	}
	if err == nil && l.Scoped {
		err = enableSkips(spec)
	}
	if err != nil {
		return nil, badBundle(err)
	}
	if err := l.checkPolicy(spec, b.Manifest); err != nil {
		return nil, err
	}
	p := &Probe{manifest: b.Manifest, spec: *spec, host: l.Host, types: l.types, isBuiltin: modules.HasObject(object)}
	p.GuestSubject = findSubjectFields(spec)
	if err := p.selectPrograms(spec); err != nil {
		return nil, err
	}
	if err := p.loadCollection(spec); err != nil {
		return nil, err
	}
	if err := p.open(spec); err != nil {
		return nil, errors.Join(err, p.Close())
	}
	return p, nil
}

// configure applies the manifest's parameters and map sizes to spec, and makes pinned
// maps private.
func configure(spec *ebpf.CollectionSpec, m *modbundle.Manifest) error {
	if m.Sample && spec.Variables[bpfobject.ShiftVariable] == nil {
		return errors.New("object does not support sampling; compile it with trivet.h")
	}
	if err := bpfobject.SetParams(spec, m.Params, m.GuestParamNames()); err != nil {
		return err
	}
	if v := spec.Variables["trivet_pid_namespace"]; v != nil {
		if err := v.Set(tasks.NestedNamespace()); err != nil {
			return err
		}
	}
	for name, decl := range spec.Maps {
		decl.Pinning = ebpf.PinNone
		decl.MaxEntries = cmp.Or(m.Maps[name].Entries, decl.MaxEntries)
		decl.ValueSize = cmp.Or(m.Maps[name].ValueSize, decl.ValueSize)
		if decl.Type == ebpf.PerfEventArray {
			decl.MaxEntries = 0 // one for each CPU
		}
	}
	return nil
}

// checkPolicy returns an error if the module lacks privileges or needs too much memory.
func (l *Loader) checkPolicy(spec *ebpf.CollectionSpec, m *modbundle.Manifest) error {
	cpus, err := ebpf.PossibleCPU()
	if err != nil {
		return classify("", err)
	}
	perfBytes := 0
	for _, t := range m.Split() {
		if events := spec.Maps[t.Events]; events != nil && events.Type == ebpf.PerfEventArray {
			perfBytes += perfBufferSize(int(m.Maps[t.Events].Entries), cpus)
		}
	}
	return cmp.Or(modpolicy.CheckPrograms(spec, m), l.Limits.CheckMaps(spec.Maps, cpus, perfBytes))
}

// selectPrograms replaces the programs of spec with a copy for each declaration, and
// the targets of tail calls.
func (p *Probe) selectPrograms(spec *ebpf.CollectionSpec) error {
	selected := make(map[string]*ebpf.ProgramSpec)
	for _, name := range bpfobject.TailCallees(spec) {
		selected[name] = spec.Programs[name]
	}
	tables := p.manifest.Split()
	for i, decl := range p.manifest.Programs {
		if decl.IsUprobe() && p.manifest.IgnoresTLS() {
			continue
		}
		prog := spec.Programs[decl.Name].Copy()
		if prog == nil {
			return badBundle(fmt.Errorf("program %s is declared in module.yaml but not found in the object", decl.Name))
		}
		if err := setProgramType(prog, decl); err != nil {
			return err
		}
		// The kernel removes such links together, and other uprobes one after another, at about
		// 100 ms each. A tail call needs the same attach type at both ends.
		if decl.IsUprobe() && !makesTailCalls(prog) && features.HaveBPFLinkUprobeMulti() == nil {
			prog.AttachType = ebpf.AttachTraceUprobeMulti
		}
		writes := slices.ContainsFunc(tables, func(t *modbundle.Manifest) bool { return usesMap(prog, t.Source()) })
		h := hook{Program: decl, key: decl.Name, writes: writes, counts: usesMap(prog, bpfobject.CountsMap)}
		// One function can be declared for several targets.
		if selected[h.key] != nil {
			h.key = fmt.Sprintf("%s__%d", decl.Name, i)
		}
		selected[h.key], p.hooks = prog, append(p.hooks, h)
	}
	spec.Programs = selected
	return nil
}

func makesTailCalls(prog *ebpf.ProgramSpec) bool {
	return slices.ContainsFunc(prog.Instructions, func(ins asm.Instruction) bool {
		return bpfobject.CallsHelper(ins, asm.FnTailCall)
	})
}

func usesMap(prog *ebpf.ProgramSpec, name string) bool {
	return slices.ContainsFunc(prog.Instructions, func(ins asm.Instruction) bool { return ins.IsLoadFromMap() && ins.Reference() == name })
}

// loadCollection loads spec without the programs that the kernel refuses and that the
// module may be able to spare. Attach decides whether it can.
func (p *Probe) loadCollection(spec *ebpf.CollectionSpec) (err error) {
	loaderTypes, err := gadget.RelocationTargets(spec)
	if err != nil {
		return badBundle(err)
	}
	for {
		p.collection, err = ebpf.NewCollectionWithOptions(spec, ebpf.CollectionOptions{
			// At the default level, the verifier log of a long loop reaches 140 MB.
			Programs: ebpf.ProgramOptions{LogLevel: ebpf.LogLevelStats, ExtraRelocationTargets: loaderTypes},
			Cache:    p.types,
		})
		if err == nil {
			return nil
		}
		e := explainLoadError(spec, p.types, err)
		if p.isBuiltin && e.Reason == ReasonRejected {
			// The source line and the advice are for an author.
			e = newError(ReasonSupport, e.Meta[metaProgram], support.Explain(feature.Modules, err))
		}
		i := slices.IndexFunc(p.hooks, func(h hook) bool { return h.key == e.Meta[metaProgram] && h.err == nil })
		if i < 0 {
			return e
		}
		h := &p.hooks[i]
		h.err = e
		if !h.skippable() && h.FallbackFor == "" && !p.hasFallback(h) {
			return e
		}
		// The library stops at the first refusal, so each attempt removes one program.
		delete(spec.Programs, h.key)
	}
}

// open prepares the reading of the module's outputs and statistics.
func (p *Probe) open(spec *ebpf.CollectionSpec) error {
	// Statistics are off by default. The kernel collects them while any process holds
	// such a descriptor, regardless of kernel.bpf_stats_enabled.
	stats, err := ebpf.EnableStats(unix.BPF_STATS_RUN_TIME)
	if err != nil {
		return classify("", fmt.Errorf("enable BPF statistics: %w", err))
	}
	p.stats = stats
	if err := p.shareMaps(); err != nil {
		return classify("", err)
	}
	for _, table := range p.manifest.Split() {
		o := &Output{Table: table, Events: emptyReader{}}
		if table.Poll != nil {
			err = p.openPoller(o, spec)
		} else if table.Events != "" { // otherwise the node fills the table
			err = p.openEvents(o)
		}
		if err != nil {
			return err
		}
		p.Outputs = append(p.Outputs, o)
	}
	return nil
}

func (p *Probe) openPoller(o *Output, spec *ebpf.CollectionSpec) (err error) {
	o.Poller, err = newPoller(p, o.Table, spec)
	if err != nil {
		return badBundle(err)
	}
	if o.Poller.Shape.Length == 0 && !slices.ContainsFunc(p.hooks, func(h hook) bool { return h.counts }) {
		p.LossUnknown = true
	}
	return nil
}

func (p *Probe) lacksIterator(name string) bool {
	return !slices.ContainsFunc(p.hooks, func(h hook) bool { return h.Name == name && h.Attach == modbundle.Iterator })
}

func (p *Probe) openEvents(o *Output) (err error) {
	name, events := o.Table.Events, o.Events
	writesUncounted := func(h hook) bool { return h.writes && !h.counts }
	switch m := p.collection.Maps[name]; {
	case m != nil && m.Type() == ebpf.RingBuf:
		events, err = newRingReader(m, p.manifest.Decoder != "")
		if losses := p.findLossCounter(name); losses != nil {
			events = &countedReader{Reader: events, losses: losses}
		} else if p.collection.Maps[bpfobject.CountsMap] == nil || slices.ContainsFunc(p.hooks, writesUncounted) {
			// A ring buffer does not count its losses, and some program writes to it without counting them.
			p.LossUnknown = true
		}
	case m != nil && m.Type() == ebpf.PerfEventArray:
		events, err = newPerfReader(m, int(p.manifest.Maps[name].Entries))
		o.Padded = true
	case slices.ContainsFunc(o.Table.EventSources(), p.lacksIterator):
		return badBundle(fmt.Errorf("the object has no ring buffer, perf event array or iterator %s", name))
	}
	if err != nil {
		return classify("", err)
	}
	o.Events = events
	return nil
}
