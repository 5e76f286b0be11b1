//go:build linux

package worker

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"sync"
	"sync/atomic"

	cilium "github.com/cilium/ebpf"

	"trivet/internal/module/modbundle"
	"trivet/internal/sys/netns"
	"trivet/node/module/ebpf"
	"trivet/node/module/uprobe"
	"trivet/node/observe/symbols"
	"trivet/rowset"
)

var errExcluded = errors.New("the process is excluded")

// A broker performs privileged operations for one worker. It takes kernel objects as
// descriptors, which a worker cannot forge, and targets from its own manifest.
type broker struct {
	manifest *modbundle.Manifest
	schemas  []rowset.Columns // by table
	opener   *symbols.Opener
	network  *netns.Handle // as in Config
	// checking makes the broker resolve uprobes without attaching them.
	checking bool
	// warn receives the warnings about targets that remain at the end.
	warn func(string)

	// These belong to serve.
	pending   []*uprobe.Probe
	iterators []*os.File

	// filter is set when the worker may attach its programs.
	filter atomic.Pointer[Filter]

	sealed  atomic.Bool
	counter atomic.Pointer[ebpf.Counter] // closed by the Worker
	marks   atomic.Pointer[ebpf.Marks]   // likewise
	skips   atomic.Pointer[ebpf.Skips]   // likewise
	uprobes atomic.Pointer[uprobe.Set]

	mu    sync.Mutex
	links []*ebpf.NetworkLink // guarded by mu; only serve changes it
}

// serve answers calls until the connection fails, and then detaches the programs.
func (b *broker) serve(ctx context.Context, conn *net.UnixConn) {
	defer b.detach()
	defer b.closeIterators()
	defer conn.Close()
	buf := make([]byte, maxPacket)
	for {
		body, fd, err := readPacket(conn, buf)
		if err != nil {
			return
		}
		if err := b.answer(ctx, conn, body, fd); err != nil {
			return
		}
	}
}

// answer replies to a call and takes ownership of fd.
func (b *broker) answer(ctx context.Context, conn *net.UnixConn, body []byte, fd int) error {
	req, err := b.accept(body, fd)
	if err != nil {
		return writePacket(conn, encodeStatus(err), noFD)
	}
	if req.Op == opRoutes {
		return writePacket(conn, []byte(b.findRoutes(req.Subject)), noFD)
	}
	file, err := b.handle(ctx, req, fd)
	if file == nil {
		return writePacket(conn, encodeStatus(err), noFD)
	}
	return errors.Join(writePacket(conn, nil, int(file.Fd())), file.Close())
}

// accept decodes a call. It closes fd if it refuses the call.
func (b *broker) accept(body []byte, fd int) (req call, err error) {
	err = json.Unmarshal(body, &req)
	needsFD := slices.Contains([]operation{opCounter, opMarks, opSkips, opUprobe, opNetwork, opIterate}, req.Op)
	if err != nil || !b.permits(req) || (fd != noFD) != needsFD {
		closeFD(fd)
		return req, fmt.Errorf("host refuses the call %.100q", body)
	}
	return req, nil
}

func (b *broker) findRoutes(s ebpf.Subject) string {
	if find := b.filter.Load().Routes; find != nil {
		return find(s.Cgroup, s.PID)
	}
	return ""
}

// openInto stores the handle that open returns for fd, unless that fails.
func openInto[T any](to *atomic.Pointer[T], open func(fd int) (*T, error), fd int) error {
	handle, err := open(fd)
	if err == nil {
		to.Store(handle)
	}
	return err
}

// handle performs a permitted call and takes ownership of fd.
func (b *broker) handle(ctx context.Context, req call, fd int) (_ *os.File, err error) {
	switch req.Op {
	case opCounter:
		counter, err := ebpf.OpenCounter(fd)
		b.counter.Store(&counter)
		return nil, err
	case opMarks:
		err = openInto(&b.marks, ebpf.OpenMarks, fd)
	case opSkips:
		err = openInto(&b.skips, ebpf.OpenSkips, fd)
	case opUprobe:
		p := uprobe.NewProbe(b.manifest, b.manifest.Programs[req.Program])
		if b.checking {
			closeFD(fd)
		} else {
			p.Program, err = cilium.NewProgramFromFD(fd)
		}
		if err == nil {
			b.pending = append(b.pending, p) // seal attaches them together
		}
	case opNetwork:
		err = b.attachNetwork(b.manifest.Programs[req.Program], fd)
	case opSeal:
		err = b.seal(ctx)
	case opDetach:
		b.detach()
	case opIncludes:
		if !b.filter.Load().Includes(req.Subject.Cgroup, req.Subject.PID) {
			err = errExcluded
		}
	case opOpen:
		return b.opener.Open(req.File)
	case opIterate:
		b.closeIterators()
		var partial error
		b.iterators, partial = ebpf.OpenIterators(fd)
		if partial != nil {
			b.warn(fmt.Sprintf("program %s has missed some network namespaces: %v", b.manifest.Programs[req.Program].Name, partial))
		}
	case opNext:
		if len(b.iterators) > 0 {
			next := b.iterators[0]
			b.iterators = b.iterators[1:]
			return next, nil
		}
	}
	return nil, err
}

func (b *broker) closeIterators() {
	for _, f := range b.iterators {
		f.Close()
	}
	b.iterators = nil
}

func (b *broker) permits(req call) bool {
	programs, setup, filter := b.manifest.Programs, !b.sealed.Load(), b.filter.Load()
	declared := req.Program >= 0 && req.Program < len(programs)
	// The worker is not trusted: it may attach only as many programs as it declares, and only before opSeal.
	mayAttach := setup && declared && len(b.pending)+len(b.links) < len(programs)
	switch req.Op {
	case opCounter:
		return setup && b.counter.Load() == nil
	case opMarks:
		return setup && b.manifest.Decoder != "" && b.marks.Load() == nil
	case opSkips:
		return setup && b.skips.Load() == nil
	case opUprobe:
		return mayAttach && programs[req.Program].IsUprobe()
	case opNetwork:
		return mayAttach && !b.checking && programs[req.Program].IsNetwork()
	case opIterate:
		return declared && programs[req.Program].IteratesNamespaces()
	case opSeal:
		return setup
	case opIncludes:
		return filter != nil && filter.Includes != nil
	case opRoutes:
		return filter != nil && b.manifest.Decoder != ""
	case opOpen:
		// Only a module with a stack column needs files, for their symbols.
		return slices.ContainsFunc(slices.Concat(b.schemas...), func(c rowset.Column) bool { return c.Type == rowset.Stack })
	}
	return req.Op == opDetach || req.Op == opNext
}

// attachNetwork takes ownership of fd.
func (b *broker) attachNetwork(decl modbundle.Program, fd int) error {
	prog, err := cilium.NewProgramFromFD(fd)
	if err != nil {
		return err
	}
	defer prog.Close()
	l, err := ebpf.AttachNetwork(b.network, prog, decl)
	if err != nil {
		return err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.links = append(b.links, l)
	return nil
}

// warnings describes the targets that the programs miss at present.
func (b *broker) warnings() (warnings []string) {
	if set := b.uprobes.Load(); set != nil {
		warnings = set.Warnings()
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, l := range b.links {
		if message := l.Warning(); message != "" {
			warnings = append(warnings, message)
		}
	}
	return warnings
}

func (b *broker) seal(ctx context.Context) error {
	b.sealed.Store(true)
	if len(b.pending) == 0 {
		return nil
	}
	set, err := uprobe.Attach(ctx, b.pending)
	b.pending = nil
	b.uprobes.Store(set)
	return err
}

func (b *broker) detach() {
	for _, message := range b.warnings() {
		b.warn(message)
	}
	if set := b.uprobes.Swap(nil); set != nil {
		set.Close()
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, l := range b.links {
		_ = l.Close() // fails only if it is closed
	}
	b.links = nil
	for _, p := range b.pending {
		_ = p.Program.Close()
	}
	b.pending = nil
}
