//go:build linux

package ebpf

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"

	"trivet/internal/errs"
	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modbundle"
)

// A Probe holds the loaded programs and maps of a module. Between Attach and Close,
// its other methods are safe for concurrent use.
type Probe struct {
	// Outputs holds an entry for each table, in the order of [modbundle.Manifest.Split].
	Outputs []*Output
	// LossUnknown reports that the programs can lose events without counting them.
	LossUnknown bool
	// GuestSubject is nil unless the guest's events name their process.
	GuestSubject *SubjectFields
	// Warn, if set before Attach, receives degradations. Messages can repeat.
	Warn func(message string)

	manifest   *modbundle.Manifest
	isBuiltin  bool
	spec       ebpf.CollectionSpec // with all programs of the object
	types      *btf.Cache
	collection *ebpf.Collection
	hooks      []hook
	stats      io.Closer // keeps BPF run-time statistics enabled
	host       Host

	mu        sync.Mutex
	links     []io.Closer           // guarded by mu after Attach
	iterators map[string]*link.Iter // guarded by mu after Attach; by program name
}

// An Output is the source of one table's rows.
type Output struct {
	// Table has this output alone.
	Table *modbundle.Manifest
	// Events reads the event buffer. It yields nothing if the table has no buffer.
	Events Reader
	// Padded reports that events are extended to their [PaddedSize].
	Padded bool
	// Poller is nil unless the output is polled.
	Poller *Poller
}

// Wait blocks until some output has a batch of events or the timeout expires.
func (p *Probe) Wait(timeout time.Duration) error {
	// Only a reader's own Wait lets a batch accumulate, so use it if just one table has a buffer.
	buffered := slices.DeleteFunc(slices.Clone(p.Outputs), func(o *Output) bool { return len(o.Events.descriptors()) == 0 })
	if len(buffered) == 1 {
		return buffered[0].Events.Wait(timeout)
	}
	var fds []unix.PollFd
	for _, o := range buffered {
		if used, _ := o.Events.Backlog(); used > 0 {
			timeout = 0
		}
		fds = append(fds, o.Events.descriptors()...)
	}
	return waitReadable(fds, timeout)
}

// A hook is the state of a declared program.
type hook struct {
	modbundle.Program
	key string // name in the collection
	// writes and counts report that the program uses an output map and the counters.
	writes, counts bool
	err            *errs.Error // from loading or attaching
}

// skippable reports whether the module can run although h has failed.
func (h *hook) skippable() bool {
	// Some kernels forbid function tracing and allow the other types.
	forbidden := h.err.Reason == ReasonPolicy && (h.Attach == modbundle.Fentry || h.Attach == modbundle.Fexit)
	return h.Optional && (forbidden || h.err.Reason == ReasonTarget || h.err.Reason == ReasonSupport)
}

func (p *Probe) hasFallback(h *hook) bool {
	return slices.ContainsFunc(p.hooks, func(other hook) bool { return other.FallbackFor == h.Name })
}

func (p *Probe) warnf(format string, args ...any) {
	if p.Warn != nil {
		p.Warn(fmt.Sprintf(format, args...))
	}
}

// Attach attaches the programs, and fallbacks in place of the programs that the kernel cannot
// run. On failure it leaves none attached and returns an [errs.Error].
func (p *Probe) Attach() error {
	p.iterators = make(map[string]*link.Iter)
	err := p.attachHooks(func(h *hook) error {
		if h.IsUprobe() || (h.IsNetwork() && p.host != nil) {
			l, err := p.passToHost(h)
			if err == nil {
				p.links = append(p.links, l)
			}
			return err
		}
		links, err := attach(p.collection.Programs[h.key], h.Program)
		for _, l := range links {
			if i, ok := l.(*link.Iter); ok {
				p.iterators[h.Name] = i
			}
		}
		p.links = append(p.links, links...)
		return err
	})
	if err != nil {
		return errors.Join(err, p.Detach())
	}
	return nil
}

func (p *Probe) passToHost(h *hook) (io.Closer, error) {
	if p.host == nil {
		return nil, errors.New("uprobes require a worker process")
	}
	return p.host.Attach(h.Program, p.collection.Programs[h.key].FD())
}

// attachHooks calls try for each program that is needed, and decides whether the
// module can run without the programs that fail.
func (p *Probe) attachHooks(try func(*hook) error) error {
	var attached, skipped []hook
	covered, failed := make(map[string]bool), make(map[string]*errs.Error)
	for _, h := range p.hooks {
		if covered[h.FallbackFor] {
			// The preferred program is attached, so the fallbacks of this one are not needed either.
			covered[h.Name] = true
			continue
		}
		if h.err == nil {
			err := try(&h)
			if err == nil {
				covered[h.Name] = true
				attached = append(attached, h)
				continue
			}
			h.err = classify(h.Name, err)
		}
		// A fault in the preferred program explains more than an unsupported fallback.
		if first := failed[h.FallbackFor]; first != nil && first.Reason != ReasonPolicy && h.err.Reason == ReasonSupport {
			h.err = first
		}
		failed[h.Name] = h.err
		switch {
		case p.hasFallback(&h):
			// The fallback decides.
		case h.skippable():
			skipped = append(skipped, h)
		default:
			return h.err
		}
	}
	if err := requireOutput(attached, skipped); err != nil {
		return err
	}
	if err := p.checkSkipped(attached, skipped); err != nil {
		return err
	}
	p.reportHooks(attached, skipped, failed)
	return nil
}

// requireOutput returns an error if no attached program can produce rows.
func requireOutput(attached, skipped []hook) error {
	writes := func(h hook) bool { return h.writes }
	if i := slices.IndexFunc(skipped, writes); i >= 0 && !slices.ContainsFunc(attached, writes) {
		return skipped[i].err
	}
	switch {
	case len(attached) > 0:
		return nil
	case len(skipped) > 0:
		return skipped[0].err
	}
	return newError(ReasonSupport, "", errors.New("no program could be attached"))
}

func (p *Probe) reportHooks(attached, skipped []hook, failed map[string]*errs.Error) {
	for _, h := range skipped {
		p.warnf("skipped program %s (%s %s): %s", h.Name, h.Attach, h.Target, reasonText[h.err.Reason])
	}
	for _, h := range attached {
		if err := failed[h.FallbackFor]; err != nil {
			p.warnf("using program %s (%s) in place of %s: %s", h.Name, h.Attach, h.FallbackFor, reasonText[err.Reason])
		}
		p.reportScope(h.Program)
		if h.Attach != modbundle.LSM {
			continue
		}
		if _, err := isLSMEnabled(); err != nil {
			p.warnf("LSM programs run only if the kernel's lsm= list includes bpf, which is unknown: %v", err)
		}
	}
}

// CheckTargets verifies the attach targets by briefly attaching no-op programs to
// them. Errors are of type [errs.Error].
func (p *Probe) CheckTargets() error {
	return errors.Join(p.attachHooks(p.attachNoop), p.Detach())
}

func (p *Probe) attachNoop(h *hook) error {
	switch h.Attach {
	case modbundle.Uprobe, modbundle.Uretprobe:
		_, err := p.passToHost(h) // during a check, the host only resolves the target
		return err
	case modbundle.LSM:
		// Loading has verified the hook, and no verdict is neutral for all hooks.
		return requireLSM()
	case modbundle.XDP:
		// Attaching an XDP program resets some network cards.
		return requireInterface(h.Target)
	}
	prog, err := noopProgram(h.Program)
	if err != nil {
		return err
	}
	spec := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{h.key: prog}}
	noop, err := ebpf.NewCollectionWithOptions(spec, ebpf.CollectionOptions{Cache: p.types})
	if err != nil {
		return err
	}
	defer noop.Close()
	links, err := attach(noop.Programs[h.key], h.Program)
	p.links = append(p.links, links...)
	return err
}

// Detach detaches all programs. Their output remains readable.
func (p *Probe) Detach() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	err := closeAll(p.links)
	if len(p.links) > 0 {
		awaitRunningPrograms()
	}
	p.links = nil
	clear(p.iterators)
	return err
}

// awaitRunningPrograms waits for an RCU grace period. Closing a link does not wait for a program
// that runs on another CPU, whose last events would be neither read nor counted as dropped.
func awaitRunningPrograms() {
	const cmdGlobal = 1 // MEMBARRIER_CMD_GLOBAL in membarrier(2)
	// Best effort: a kernel with nohz_full refuses the command.
	_, _, _ = unix.Syscall(unix.SYS_MEMBARRIER, cmdGlobal, 0, 0)
}

// closeAll closes links concurrently, because some types take 100 ms each.
func closeAll(links []io.Closer) error {
	errs := make([]error, len(links))
	var wg sync.WaitGroup
	for i, l := range links {
		wg.Go(func() { errs[i] = l.Close() })
	}
	wg.Wait()
	return errors.Join(errs...)
}

// Close detaches the programs and releases all kernel resources.
func (p *Probe) Close() error {
	err := p.Detach()
	for _, o := range p.Outputs {
		err = errors.Join(err, o.Events.Close())
	}
	if p.stats != nil {
		err = errors.Join(err, p.stats.Close())
	}
	p.collection.Close()
	return err
}

// Iterate runs the named iterator program and passes its output to read, once or for each
// network namespace. It does nothing if program is not an attached iterator.
func (p *Probe) Iterate(program string, read func(io.Reader) error) error {
	if i := slices.IndexFunc(p.hooks, func(h hook) bool { return h.Name == program && h.IteratesNamespaces() }); i >= 0 && p.host != nil {
		return p.iterateNamespaces(p.hooks[i].Program, read)
	}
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
	return errors.Join(read(f), f.Close())
}

// Sample makes the programs emit one in 2^shift events.
func (p *Probe) Sample(shift uint32) error {
	return p.collection.Variables[bpfobject.ShiftVariable].Set(shift)
}

// A Map is shared with the programs. Keys and values have the layout of their C types.
type Map interface {
	Lookup(key, valueOut any) error
	Put(key, value any) error
	Delete(key any) error
}

// Map returns the named map, which is valid until Close.
func (p *Probe) Map(name string) (Map, error) {
	if m := p.collection.Maps[name]; m != nil {
		return m, nil
	}
	return nil, fmt.Errorf("the object has no map %s", name)
}

// RunTime returns the total run time of the programs, and how often they have run.
func (p *Probe) RunTime() (total time.Duration, runs uint64, err error) {
	s, err := p.sumStats()
	return s.Runtime, s.RunCount, err
}

// Misses returns how often the kernel did not run a program because one was already
// running on the same CPU.
func (p *Probe) Misses() (uint64, error) {
	s, err := p.sumStats()
	return s.RecursionMisses, err
}

func (p *Probe) sumStats() (sum ebpf.ProgramStats, err error) {
	for _, program := range p.collection.Programs {
		s, err := program.Stats()
		if err != nil {
			return sum, fmt.Errorf("read BPF program statistics: %w", err)
		}
		sum.Runtime += s.Runtime
		sum.RunCount += s.RunCount
		sum.RecursionMisses += s.RecursionMisses
	}
	return sum, nil
}
