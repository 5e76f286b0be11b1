//go:build e2e

package builtins

import (
	"io"
	"os"
	"testing"

	cilium "github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"trivet/internal/module/modbundle"
	"trivet/node/module/ebpf"
	"trivet/node/module/uprobe"
)

// An uprobeHost does for a module in this process what the node does for a worker.
type uprobeHost struct {
	t         *testing.T
	pending   []*uprobe.Probe
	set       *uprobe.Set
	iterators []*os.File
}

func (*uprobeHost) ShareCounter(int) error { return nil }
func (*uprobeHost) ShareMarks(int) error   { return nil }
func (*uprobeHost) ShareSkips(int) error   { return nil }

func (h *uprobeHost) Attach(decl modbundle.Program, fd int) (io.Closer, error) {
	fd, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	p := uprobe.NewProbe(new(modbundle.Manifest), decl)
	p.Program, err = cilium.NewProgramFromFD(fd)
	h.pending = append(h.pending, p)
	return io.NopCloser(nil), err
}

func (h *uprobeHost) StartIterators(_ modbundle.Program, fd int) error {
	fd, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
	if err == nil {
		h.iterators, err = ebpf.OpenIterators(fd)
	}
	return err
}

func (h *uprobeHost) NextIterator() (f *os.File, err error) {
	if len(h.iterators) > 0 {
		f, h.iterators = h.iterators[0], h.iterators[1:]
	}
	return f, nil
}

// attachUprobes attaches the module's uprobes until the test ends.
func (h *uprobeHost) attachUprobes() {
	h.t.Helper()
	var err error
	h.set, err = uprobe.Attach(h.t.Context(), h.pending)
	h.pending = nil
	must(h.t, err)
	h.t.Logf("%d files are probed, with warnings %q", h.set.Files(), h.set.Warnings())
}

func (h *uprobeHost) close() {
	for _, p := range h.pending {
		p.Program.Close()
	}
	if h.set != nil {
		h.set.Close()
	}
}
