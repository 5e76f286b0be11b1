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

// maxCgroups is how many cgroups of one pod have the programs at a time. A
// container that starts again is in another one; those that are gone cost two
// descriptors each until then.
const maxCgroups = 16

// Reasons of a Hidden, for metrics.
const (
	// ReasonUnsupported: the kernel, or somebody else's program, is in the way.
	ReasonUnsupported = "unsupported"
	// ReasonNoCgroup: the app has no cgroup (version 2) of its own.
	ReasonNoCgroup = "no_cgroup"
	// ReasonLimit: too many connections of the pod are passed on at once.
	ReasonLimit = "limit"
	// ReasonNoNamespace: the app is reached from outside its pod.
	ReasonNoNamespace = "outside"
)

// Reasons lists them all.
func Reasons() []string {
	return []string{ReasonUnsupported, ReasonNoCgroup, ReasonLimit, ReasonNoNamespace}
}

// Hidden says why an app cannot be shown its visitors.
type Hidden struct {
	Reason string
	Err    error
}

// Error returns the cause.
func (h *Hidden) Error() string {
	return "the app cannot be shown its visitors' addresses: " + h.Err.Error()
}

// Unwrap returns the cause.
func (h *Hidden) Unwrap() error { return h.Err }

func hidden(reason string, err error) *Hidden { return &Hidden{Reason: reason, Err: err} }

// Names shows the apps in one pod their visitors.
type Names struct {
	ns    *netns.Handle
	ports ports

	mu     sync.Mutex
	kernel *kernel          // guarded by mu; nil when closed
	hooked map[uint64]hooks // guarded by mu; by cgroup
	order  []uint64         // guarded by mu; the oldest first
}

// New makes Names for the pod with this network namespace, which stays the
// caller's and has to be open for as long. It returns a *Hidden where the kernel
// cannot do it.
func New(ns *netns.Handle) (*Names, error) {
	k, err := load(ns)
	if err != nil {
		return nil, hidden(ReasonUnsupported, err)
	}
	n := &Names{ns: ns, kernel: k, hooked: map[uint64]hooks{}}
	if err := n.ports.read(ns); err != nil {
		return nil, errors.Join(err, n.Close())
	}
	return n, nil
}

// Close takes the programs back. What is open shows the pod's address then.
func (n *Names) Close() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.kernel == nil {
		return nil
	}
	problems := []error{n.kernel.close()}
	for _, h := range n.hooked {
		problems = append(problems, h.close())
	}
	n.kernel, n.hooked, n.order = nil, nil, nil
	return errors.Join(problems...)
}

// Prepare makes sure that whatever listens at an address of the pod can be shown
// its visitors, and returns a *Hidden if it cannot. Nobody may listen there: that
// is sockdiag.ErrNobody.
func (n *Names) Prepare(app netip.AddrPort) error {
	s, err := sockdiag.Listener(n.ns, app)
	switch {
	case errors.Is(err, sockdiag.ErrNobody):
		return err
	case err != nil:
		return hidden(ReasonUnsupported, err)
	case s.Cgroup <= cgroup.RootID:
		return hidden(ReasonNoCgroup, errors.New("it runs in the root of the cgroup hierarchy (version 2)"))
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.kernel == nil {
		return os.ErrClosed
	}
	if n.hooked[s.Cgroup] != nil {
		return nil
	}
	h, err := n.kernel.hook(s.Cgroup)
	if err != nil {
		return hidden(ReasonUnsupported, err)
	}
	n.hooked[s.Cgroup], n.order = h, append(n.order, s.Cgroup)
	if len(n.order) <= maxCgroups {
		return nil
	}
	oldest := n.order[0]
	n.order = slices.Delete(n.order, 0, 1)
	gone := n.hooked[oldest]
	delete(n.hooked, oldest)
	return gone.close()
}

// name has a connection of ours to an app show a visitor. It returns errTaken when there
// is such a connection.
func (n *Names) name(c connection, visitor netip.AddrPort) error {
	err := n.withMap(func(m *ebpf.Map) error { return m.Update(c, shownAs(visitor), ebpf.UpdateNoExist) })
	if errors.Is(err, ebpf.ErrKeyExist) {
		return errTaken
	}
	if errors.Is(err, unix.E2BIG) {
		return hidden(ReasonLimit, errors.New("too many of them are there at once"))
	}
	if err != nil {
		return fmt.Errorf("name a visitor: %w", err)
	}
	return nil
}

// forget is the reverse of name. It fails when everything is forgotten already.
func (n *Names) forget(c connection) {
	_ = n.withMap(func(m *ebpf.Map) error { return m.Delete(c) })
}

func (n *Names) withMap(fn func(*ebpf.Map) error) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.kernel == nil {
		return os.ErrClosed
	}
	return fn(n.kernel.Visitors)
}
