// Package ebpf loads the half of a module that runs in the kernel, attaches it, and
// takes it away again.
//
// It is all or nothing: a program that cannot be attached has those before it detached.
// Nothing is pinned, so that the kernel takes everything back when the process ends, however
// it ends.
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

	"trivet/internal/modbundle"
)

// countsMap is where programs count, see modules/include/trivet.h.
const countsMap = "trivet_counts"

// maxMapBytes bounds what the maps of a module may take, all together.
const maxMapBytes = 32 << 20

// Counts is what has happened to the events of a module since it was loaded.
type Counts struct {
	// Produced counts all, Dropped those for which the ring had no room, or that were not
	// sampled.
	Produced, Dropped uint64
}

// Loader loads modules. It is safe for concurrent use.
type Loader struct {
	// types are the kernel's, which take long to read.
	types *btf.Cache
}

// NewLoader makes a Loader.
func NewLoader() *Loader { return &Loader{types: btf.NewCache()} }

// Probe is the loaded half of a module. It has one owner.
type Probe struct {
	manifest *modbundle.Manifest
	types    *btf.Cache
	kernel   *ebpf.Collection
	links    []link.Link
	// iterators are those of the links that are one, by program.
	iterators map[string]*link.Iter
	// Events reads what the programs write.
	Events *ringbuf.Reader
	// Missing are optional programs that the kernel has no place for.
	Missing []string
}

// Load has the kernel check the programs, and attaches none. The error is an [errs.Error].
func (l *Loader) Load(b *modbundle.Bundle) (*Probe, error) {
	if err := rlimit.RemoveMemlock(); err != nil {
		return nil, classify("", err)
	}
	object := b.Object(runtime.GOARCH)
	if object == nil {
		return nil, refusal(ReasonSupport, "", fmt.Errorf("there is no object for %s", runtime.GOARCH))
	}
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		return nil, refusal(ReasonDamaged, "", err)
	}
	if err := prepare(spec, b.Manifest); err != nil {
		return nil, err
	}
	p := &Probe{manifest: b.Manifest, types: l.types, iterators: make(map[string]*link.Iter)}
	for {
		p.kernel, err = ebpf.NewCollectionWithOptions(spec, ebpf.CollectionOptions{
			// With the default the log of an endless loop has 140 MB.
			Programs: ebpf.ProgramOptions{LogLevel: ebpf.LogLevelStats},
			Cache:    l.types,
		})
		if err == nil {
			break
		}
		e := classify("", err)
		i := slices.IndexFunc(b.Manifest.Programs, func(x modbundle.Program) bool { return x.Name == e.Meta[metaProgram] })
		if i < 0 || !b.Manifest.Programs[i].Optional || e.Reason != ReasonTarget && e.Reason != ReasonSupport {
			return nil, e
		}
		delete(spec.Programs, e.Meta[metaProgram])
		p.Missing = append(p.Missing, e.Meta[metaProgram])
	}
	if p.Events, err = ringbuf.NewReader(p.kernel.Maps[b.Manifest.Events]); err != nil {
		p.kernel.Close()
		return nil, classify("", err)
	}
	return p, nil
}

// prepare checks the object against the manifest, and gives its programs their kinds.
func prepare(spec *ebpf.CollectionSpec, m *modbundle.Manifest) error {
	bad := func(format string, args ...any) error {
		return refusal(ReasonDamaged, "", fmt.Errorf(format, args...))
	}
	for _, name := range []string{m.Events, countsMap} {
		want := ebpf.RingBuf
		if name == countsMap {
			want = ebpf.PerCPUArray
		}
		if got := spec.Maps[name]; got == nil || got.Type != want {
			return bad("it has no %s %s; programs include trivet.h and declare TRIVET_EVENTS", want, name)
		}
	}
	if m.Sample && spec.Variables[shiftVariable] == nil {
		return bad("it cannot sample; compile it with the trivet.h of this version")
	}
	var size uint64
	for name, x := range spec.Maps {
		if x.Pinning != ebpf.PinNone {
			return bad("map %s is to outlive the module, which none may", name)
		}
		size += uint64(max(x.KeySize+x.ValueSize, 1)) * uint64(x.MaxEntries)
	}
	if size > maxMapBytes {
		return bad("its maps have %d bytes, at most %d are allowed", size, maxMapBytes)
	}
	wanted := make(map[string]bool)
	for _, x := range m.Programs {
		wanted[x.Name] = true
		prog := spec.Programs[x.Name]
		if prog == nil {
			return bad("module.yaml names a program %s, which the object does not have", x.Name)
		}
		if err := setKind(prog, x); err != nil {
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

// Attach has the programs run. After an error none does; it is an [errs.Error].
func (p *Probe) Attach() error {
	for _, x := range p.manifest.Programs {
		prog := p.kernel.Programs[x.Name]
		if prog == nil {
			continue // optional
		}
		links, err := attach(prog, x)
		if err == nil {
			p.links = append(p.links, links...)
			if i, ok := links[0].(*link.Iter); ok {
				p.iterators[x.Name] = i
			}
			continue
		}
		e := classify(x.Name, err)
		if x.Optional && (e.Reason == ReasonTarget || e.Reason == ReasonSupport) {
			p.Missing = append(p.Missing, x.Name)
			continue
		}
		return errors.Join(e, p.detach())
	}
	if len(p.links) == 0 {
		return refusal(ReasonSupport, "", errors.New("the kernel has no place for any of its programs"))
	}
	return nil
}

// CheckTargets finds out whether the programs have their places, with others in their stead that
// do nothing. The error is an [errs.Error].
func (p *Probe) CheckTargets() error {
	spec := &ebpf.CollectionSpec{Programs: make(map[string]*ebpf.ProgramSpec)}
	for _, x := range p.manifest.Programs {
		if p.kernel.Programs[x.Name] == nil {
			continue // optional
		}
		if x.Attach == modbundle.XDP {
			// Some network cards start anew for one.
			if _, err := interfaceIndex(x.Target); err != nil && !x.Optional {
				return classify(x.Name, err)
			}
			continue
		}
		idle, err := idler(x)
		if err != nil {
			return err
		}
		spec.Programs[x.Name] = idle
	}
	if len(spec.Programs) == 0 {
		return nil
	}
	idle, err := ebpf.NewCollectionWithOptions(spec, ebpf.CollectionOptions{Cache: p.types})
	if err != nil {
		return classify("", err)
	}
	defer idle.Close()
	try := &Probe{manifest: p.manifest, kernel: idle, iterators: make(map[string]*link.Iter)}
	return errors.Join(try.Attach(), try.detach())
}

// detach takes all programs from their places, at once: some kinds need 100 ms each.
func (p *Probe) detach() error {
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

// Detach ends the programs. What is in the ring can still be read.
func (p *Probe) Detach() error { return p.detach() }

// Close takes everything back from the kernel.
func (p *Probe) Close() error {
	err := errors.Join(p.detach(), p.Events.Close())
	p.kernel.Close()
	return err
}

// Iterate has an iterator go through what there is. What it finds comes as events. It does
// nothing for other programs, or for one that is missing.
func (p *Probe) Iterate(program string) error {
	if i := p.iterators[program]; i != nil {
		return iterate(i)
	}
	return nil
}

func iterate(i *link.Iter) error {
	f, err := i.Open()
	if err != nil {
		return fmt.Errorf("run an iterator: %w", err)
	}
	_, err = io.Copy(io.Discard, f)
	return errors.Join(err, f.Close())
}

// shiftVariable has what trivet_weight is made of, see modules/include/trivet.h.
const shiftVariable = "trivet_shift"

// Sample has the programs write one of 2^shift events.
func (p *Probe) Sample(shift uint32) error {
	return p.kernel.Variables[shiftVariable].Set(shift)
}

// RunTime returns how long the programs have run. It only grows while the kernel measures that,
// see [ebpf.EnableStats].
func (p *Probe) RunTime() (sum time.Duration, err error) {
	for _, program := range p.kernel.Programs {
		s, err := program.Stats()
		if err != nil {
			return 0, fmt.Errorf("ask the kernel how long programs have run: %w", err)
		}
		sum += s.Runtime
	}
	return sum, nil
}

// Counts returns what the programs have counted.
func (p *Probe) Counts() (Counts, error) { return Counter{p.kernel.Maps[countsMap]}.Counts() }

// CounterID names the counter of the programs to other processes, for OpenCounter.
func (p *Probe) CounterID() (uint32, error) {
	info, err := p.kernel.Maps[countsMap].Info()
	if err != nil {
		return 0, err
	}
	id, _ := info.ID()
	return uint32(id), nil
}

// Counter is where the programs of a module count. It stays when they are gone. That of no module
// has counted nothing.
type Counter struct{ counts *ebpf.Map }

// OpenCounter opens that of a module in another process. The caller closes it.
func OpenCounter(id uint32) (Counter, error) {
	m, err := ebpf.NewMapFromID(ebpf.MapID(id))
	return Counter{m}, err
}

// Close gives the counter back.
func (c Counter) Close() error { return c.counts.Close() }

// Counts returns what has been counted.
func (c Counter) Counts() (sum Counts, err error) {
	if c.counts == nil {
		return sum, nil
	}
	var each []Counts
	if err := c.counts.Lookup(uint32(0), &each); err != nil {
		return sum, fmt.Errorf("read what the programs have counted: %w", err)
	}
	for _, c := range each {
		sum.Produced += c.Produced
		sum.Dropped += c.Dropped
	}
	return sum, nil
}
