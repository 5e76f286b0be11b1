package sourceip

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"sync"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"trivet/internal/cgroup"
	"trivet/internal/netns"
	"trivet/node/traffic/sockdiag"
)

// maxCgroups limits the attached cgroups per pod. Each container restart adds one,
// at two descriptors each.
const maxCgroups = 16

// Values of Error.Reason, which are also metric labels.
const (
	// ReasonUnsupported means that the programs cannot be loaded or attached.
	ReasonUnsupported = "unsupported"
	// ReasonNoCgroup means that the application is in the root of the cgroup v2
	// hierarchy.
	ReasonNoCgroup = "no_cgroup"
	// ReasonLimit means that source ports or map entries are exhausted.
	ReasonLimit = "limit"
	// ReasonNoNamespace means that the node connects from outside the pod.
	ReasonNoNamespace = "outside"
)

// Reasons returns all values of Error.Reason.
func Reasons() []string {
	return []string{ReasonUnsupported, ReasonNoCgroup, ReasonLimit, ReasonNoNamespace}
}

// An Error explains why a source address cannot be preserved.
type Error struct {
	Reason string
	Err    error
}

func (h *Error) Error() string {
	return "source IP addresses are not preserved: " + h.Err.Error()
}

// Unwrap returns the cause.
func (h *Error) Unwrap() error { return h.Err }

func newError(reason string, err error) *Error { return &Error{Reason: reason, Err: err} }

// A Rewriter preserves source addresses in one pod. It is safe for concurrent use.
type Rewriter struct {
	ns    *netns.Handle
	ports portRange

	mu      sync.Mutex
	objects *objects               // guarded by mu; nil when closed
	links   map[uint64]cgroupLinks // guarded by mu; by cgroup
	order   []uint64               // guarded by mu; the oldest first
}

// New returns a Rewriter for ns, which the caller must keep open. It returns an
// *Error if the kernel lacks support.
func New(ns *netns.Handle) (*Rewriter, error) {
	k, err := load(ns)
	if err != nil {
		return nil, newError(ReasonUnsupported, err)
	}
	n := &Rewriter{ns: ns, objects: k, links: map[uint64]cgroupLinks{}}
	if err := n.ports.read(ns); err != nil {
		return nil, errors.Join(err, n.Close())
	}
	return n, nil
}

// Close detaches the programs. Open connections then show the pod's address.
func (n *Rewriter) Close() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.objects == nil {
		return nil
	}
	errs := []error{n.objects.close()}
	for _, h := range n.links {
		errs = append(errs, h.close())
	}
	n.objects, n.links, n.order = nil, nil, nil
	return errors.Join(errs...)
}

// Prepare attaches the programs to the cgroup of the listener at app. It returns
// sockdiag.ErrNoListener if there is none, and an *Error if rewriting is
// impossible.
func (n *Rewriter) Prepare(app netip.AddrPort) error {
	s, err := sockdiag.Listener(n.ns, app)
	switch {
	case errors.Is(err, sockdiag.ErrNoListener):
		return err
	case err != nil:
		return newError(ReasonUnsupported, err)
	case s.Cgroup <= cgroup.RootID:
		return newError(ReasonNoCgroup, errors.New("the application runs in the root cgroup"))
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.objects == nil {
		return os.ErrClosed
	}
	if n.links[s.Cgroup] != nil {
		return nil
	}
	h, err := n.objects.attachCgroup(s.Cgroup)
	if err != nil {
		return newError(ReasonUnsupported, err)
	}
	n.links[s.Cgroup], n.order = h, append(n.order, s.Cgroup)
	if len(n.order) <= maxCgroups {
		return nil
	}
	oldest := n.order[0]
	n.order = slices.Delete(n.order, 0, 1)
	evicted := n.links[oldest]
	delete(n.links, oldest)
	return evicted.close()
}

// addMapping makes c appear to come from original. It returns errPortInUse if c is
// already mapped.
func (n *Rewriter) addMapping(c connection, original netip.AddrPort) error {
	err := n.withMap(func(m *ebpf.Map) error { return m.Update(c, newSourceEntry(original), ebpf.UpdateNoExist) })
	if errors.Is(err, ebpf.ErrKeyExist) {
		return errPortInUse
	}
	if errors.Is(err, unix.E2BIG) {
		return newError(ReasonLimit, errors.New("too many connections"))
	}
	if err != nil {
		return fmt.Errorf("add source address mapping: %w", err)
	}
	return nil
}

// removeMapping undoes addMapping. It can fail only after Close.
func (n *Rewriter) removeMapping(c connection) {
	_ = n.withMap(func(m *ebpf.Map) error { return m.Delete(c) })
}

func (n *Rewriter) withMap(fn func(*ebpf.Map) error) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.objects == nil {
		return os.ErrClosed
	}
	return fn(n.objects.Sources)
}
