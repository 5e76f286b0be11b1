// Package ebpf loads, attaches and detaches the eBPF programs of a module.
//
// If one program fails to attach, all are detached. Nothing is pinned, so the
// kernel releases every program, map and link when the process exits.
package ebpf

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
	"github.com/cilium/ebpf/link"
	"github.com/cilium/ebpf/ringbuf"
	"github.com/cilium/ebpf/rlimit"
	"golang.org/x/sys/unix"

	"trivet/internal/modbundle"
)

// countsMap is the event counter map declared in modules/include/trivet.h.
const countsMap = "trivet_counts"

// maxMapBytes limits the total size of a module's maps.
const maxMapBytes = 32 << 20

// Counts holds the event counters that a module's programs maintain in the kernel.
type Counts struct {
	// Produced counts all events. Dropped counts those that did not fit in the ring
	// buffer or were skipped by sampling.
	Produced, Dropped uint64
}

// Loader loads modules. It is safe for concurrent use.
type Loader struct {
	// types caches the kernel's BTF, which is slow to parse.
	types *btf.Cache
}

// NewLoader returns a Loader with an empty BTF cache.
func NewLoader() *Loader { return &Loader{types: btf.NewCache()} }

// A Probe holds the loaded programs and maps of a module. Between Attach and Close,
// its other methods are safe for concurrent use.
type Probe struct {
	manifest   *modbundle.Manifest
	types      *btf.Cache
	collection *ebpf.Collection
	stats      io.Closer // keeps BPF run-time statistics enabled
	// Events reads the module's ring buffer.
	Events *ringbuf.Reader
	// Missing lists the optional programs that this kernel cannot run.
	Missing []string

	mu        sync.Mutex
	links     []link.Link           // guarded by mu after Attach
	iterators map[string]*link.Iter // guarded by mu after Attach; by program name
}

// Load loads the bundle's programs into the kernel without attaching them. Errors
// are of type [errs.Error].
func (l *Loader) Load(b *modbundle.Bundle) (*Probe, error) {
	if err := rlimit.RemoveMemlock(); err != nil {
		return nil, classify("", err)
	}
	object := b.Object(runtime.GOARCH)
	if object == nil {
		return nil, newError(ReasonSupport, "", fmt.Errorf("bundle has no object for %s", runtime.GOARCH))
	}
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		return nil, newError(ReasonDamaged, "", err)
	}
	if err := prepare(spec, b.Manifest); err != nil {
		return nil, err
	}
	p := &Probe{manifest: b.Manifest, types: l.types, iterators: make(map[string]*link.Iter)}
	for {
		p.collection, err = ebpf.NewCollectionWithOptions(spec, ebpf.CollectionOptions{
			// At the default level, the verifier log of a long loop reaches 140 MB.
			Programs: ebpf.ProgramOptions{LogLevel: ebpf.LogLevelStats},
			Cache:    l.types,
		})
		if err == nil {
			break
		}
		e := classify("", err)
		i := slices.IndexFunc(b.Manifest.Programs, func(decl modbundle.Program) bool { return decl.Name == e.Meta[metaProgram] })
		if i < 0 || !b.Manifest.Programs[i].Optional || e.Reason != ReasonTarget && e.Reason != ReasonSupport {
			return nil, e
		}
		delete(spec.Programs, e.Meta[metaProgram])
		p.Missing = append(p.Missing, e.Meta[metaProgram])
	}
	if p.Events, err = ringbuf.NewReader(p.collection.Maps[b.Manifest.Events]); err != nil {
		p.collection.Close()
		return nil, classify("", err)
	}
	// Statistics are off by default. The kernel collects them while any process holds
	// such a descriptor, regardless of kernel.bpf_stats_enabled.
	if p.stats, err = ebpf.EnableStats(unix.BPF_STATS_RUN_TIME); err != nil {
		err = errors.Join(fmt.Errorf("enable BPF statistics: %w", err), p.Events.Close())
		p.collection.Close()
		return nil, classify("", err)
	}
	return p, nil
}

// prepare validates spec against the manifest, sets program types and removes
// undeclared programs.
func prepare(spec *ebpf.CollectionSpec, m *modbundle.Manifest) error {
	bad := func(format string, args ...any) error {
		return newError(ReasonDamaged, "", fmt.Errorf(format, args...))
	}
	for _, name := range []string{m.Events, countsMap} {
		want := ebpf.RingBuf
		if name == countsMap {
			want = ebpf.PerCPUArray
		}
		if got := spec.Maps[name]; got == nil || got.Type != want {
			return bad("missing %s map %s; include trivet.h and declare TRIVET_EVENTS", want, name)
		}
	}
	if m.Sample && spec.Variables[shiftVariable] == nil {
		return bad("object does not support sampling; compile it with trivet.h")
	}
	var size uint64
	for name, decl := range spec.Maps {
		if decl.Pinning != ebpf.PinNone {
			return bad("map %s is pinned, which is not allowed", name)
		}
		size += uint64(max(decl.KeySize+decl.ValueSize, 1)) * uint64(decl.MaxEntries)
	}
	if size > maxMapBytes {
		return bad("maps use %d bytes, limit is %d", size, maxMapBytes)
	}
	wanted := make(map[string]bool)
	for _, decl := range m.Programs {
		wanted[decl.Name] = true
		prog := spec.Programs[decl.Name]
		if prog == nil {
			return bad("program %s is declared in module.yaml but not found in the object", decl.Name)
		}
		if err := setProgramType(prog, decl); err != nil {
			return err
		}
	}
	for name := range spec.Programs {
		if !wanted[name] {
			delete(spec.Programs, name)
		}
	}
	return nil
}

// Attach attaches all programs. On failure it leaves none attached and returns an
// [errs.Error].
func (p *Probe) Attach() error {
	for _, decl := range p.manifest.Programs {
		prog := p.collection.Programs[decl.Name]
		if prog == nil {
			continue // optional
		}
		links, err := attach(prog, decl)
		if err == nil {
			p.links = append(p.links, links...)
			if i, ok := links[0].(*link.Iter); ok {
				p.iterators[decl.Name] = i
			}
			continue
		}
		e := classify(decl.Name, err)
		if decl.Optional && (e.Reason == ReasonTarget || e.Reason == ReasonSupport) {
			p.Missing = append(p.Missing, decl.Name)
			continue
		}
		return errors.Join(e, p.Detach())
	}
	if len(p.links) == 0 {
		return newError(ReasonSupport, "", errors.New("no program could be attached"))
	}
	return nil
}

// CheckTargets verifies the attach targets by briefly attaching no-op programs to
// them. Errors are of type [errs.Error].
func (p *Probe) CheckTargets() error {
	spec := &ebpf.CollectionSpec{Programs: make(map[string]*ebpf.ProgramSpec)}
	for _, decl := range p.manifest.Programs {
		if p.collection.Programs[decl.Name] == nil {
			continue // optional
		}
		if decl.Attach == modbundle.XDP {
			// Attaching an XDP program resets some network cards, so only look up the
			// interface.
			if _, err := interfaceIndex(decl.Target); err != nil && !decl.Optional {
				return classify(decl.Name, err)
			}
			continue
		}
		noop, err := noopProgram(decl)
		if err != nil {
			return err
		}
		spec.Programs[decl.Name] = noop
	}
	if len(spec.Programs) == 0 {
		return nil
	}
	noop, err := ebpf.NewCollectionWithOptions(spec, ebpf.CollectionOptions{Cache: p.types})
	if err != nil {
		return classify("", err)
	}
	defer noop.Close()
	trial := &Probe{manifest: p.manifest, collection: noop, iterators: make(map[string]*link.Iter)}
	return errors.Join(trial.Attach(), trial.Detach())
}

// Detach detaches all programs. Events already in the ring buffer remain readable.
func (p *Probe) Detach() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	// Close links concurrently, because some types take 100 ms each.
	errs := make([]error, len(p.links))
	var wg sync.WaitGroup
	for i, l := range p.links {
		wg.Go(func() { errs[i] = l.Close() })
	}
	wg.Wait()
	p.links = nil
	clear(p.iterators)
	return errors.Join(errs...)
}

// Close detaches the programs and releases all kernel resources.
func (p *Probe) Close() error {
	err := errors.Join(p.Detach(), p.Events.Close(), p.stats.Close())
	p.collection.Close()
	return err
}

// Iterate runs the named iterator program once; its output arrives as events. It
// does nothing if program is not an attached iterator.
func (p *Probe) Iterate(program string) error {
	p.mu.Lock()
	iterator := p.iterators[program]
	if iterator == nil {
		p.mu.Unlock()
		return nil
	}
	f, err := iterator.Open()
	p.mu.Unlock()
	if err != nil {
		return fmt.Errorf("open iterator: %w", err)
	}
	_, err = io.Copy(io.Discard, f)
	return errors.Join(err, f.Close())
}

// shiftVariable is the sampling exponent declared in modules/include/trivet.h.
const shiftVariable = "trivet_shift"

// Sample makes the programs emit one in 2^shift events.
func (p *Probe) Sample(shift uint32) error {
	return p.collection.Variables[shiftVariable].Set(shift)
}

// RunTime returns the total run time of the programs.
func (p *Probe) RunTime() (sum time.Duration, err error) {
	for _, program := range p.collection.Programs {
		s, err := program.Stats()
		if err != nil {
			return 0, fmt.Errorf("read BPF program statistics: %w", err)
		}
		sum += s.Runtime
	}
	return sum, nil
}

// Counts returns the current event counts.
func (p *Probe) Counts() (Counts, error) { return Counter{p.collection.Maps[countsMap]}.Counts() }

// CounterID returns the ID of the counter map, which another process can pass to
// [OpenCounter].
func (p *Probe) CounterID() (uint32, error) {
	info, err := p.collection.Maps[countsMap].Info()
	if err != nil {
		return 0, err
	}
	id, _ := info.ID()
	return uint32(id), nil
}

// A Counter is a handle to a module's counter map. It remains readable after the
// programs are unloaded. The zero value reports zero counts.
type Counter struct{ counts *ebpf.Map }

// OpenCounter opens the counter map with the given ID. The caller must close it.
func OpenCounter(id uint32) (Counter, error) {
	m, err := ebpf.NewMapFromID(ebpf.MapID(id))
	return Counter{m}, err
}

// Close releases the map.
func (c Counter) Close() error { return c.counts.Close() }

// Counts returns the event counts summed over all CPUs.
func (c Counter) Counts() (sum Counts, err error) {
	if c.counts == nil {
		return sum, nil
	}
	var perCPU []Counts
	if err := c.counts.Lookup(uint32(0), &perCPU); err != nil {
		return sum, fmt.Errorf("read event counters: %w", err)
	}
	for _, c := range perCPU {
		sum.Produced += c.Produced
		sum.Dropped += c.Dropped
	}
	return sum, nil
}
