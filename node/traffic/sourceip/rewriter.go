//go:build linux

package sourceip

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"sync"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"trivet/internal/feature"
	"trivet/internal/sys/netns"
	"trivet/node/support"
)

// Values of Error.Reason, which are also metric labels.
const (
	// ReasonUnsupported means that the programs cannot be loaded or attached.
	ReasonUnsupported = "unsupported"
	// ReasonNoNamespace means that the node connects from outside the pod.
	ReasonNoNamespace = "outside"
)

// Reasons returns all values of Error.Reason.
func Reasons() []string { return []string{ReasonUnsupported, ReasonNoNamespace} }

// ErrFull reports that the node has no room for another connection's address.
var ErrFull = errors.New("too many source addresses")

// An Error explains why a source address cannot be preserved.
type Error struct {
	Reason string
	Err    error
}

func (e *Error) Error() string {
	return "source IP addresses are not preserved: " + e.Err.Error()
}

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Err }

// shared has the programs of this process, which are attached while they have users.
var shared struct {
	sync.Mutex
	objects *objects
	// users counts the prepared Rewriters and their mappings.
	users int
}

func releaseLocked() {
	shared.users--
	if shared.users == 0 {
		shared.objects.close()
		shared.objects = nil
	}
}

// A Rewriter preserves source addresses in one pod. It is safe for concurrent use.
type Rewriter struct {
	// netns is the cookie of the pod's namespace.
	netns uint64
	// prepared and closed are guarded by shared.
	prepared, closed bool
}

// New returns a Rewriter for ns.
func New(ns *netns.Handle) (*Rewriter, error) {
	cookie, err := cookieOf(ns)
	return &Rewriter{netns: cookie}, err
}

// Close releases the Rewriter. Its mappings stay until they are undone.
func (r *Rewriter) Close() {
	shared.Lock()
	defer shared.Unlock()
	if r.prepared {
		releaseLocked()
	}
	r.prepared, r.closed = false, true
}

// Prepare attaches the programs. It returns an *Error if rewriting is impossible.
func (r *Rewriter) Prepare() error {
	shared.Lock()
	defer shared.Unlock()
	return r.prepareLocked()
}

func (r *Rewriter) prepareLocked() (err error) {
	switch {
	case r.closed:
		return os.ErrClosed
	case r.prepared:
		return nil
	case shared.objects == nil:
		shared.objects, err = attach(r.netns != 0)
		if err != nil {
			return &Error{Reason: ReasonUnsupported, Err: support.Explain(feature.CallerAddress, err)}
		}
	}
	r.prepared = true
	shared.users++
	return nil
}

// Map makes the connection from local to app appear to come from original, until undo is called.
// It returns EADDRINUSE if that connection is already mapped, ErrFull, or the error of Prepare.
func (r *Rewriter) Map(local, app, original netip.AddrPort) (undo func(), err error) {
	if app.Addr().Is4() != original.Addr().Is4() {
		return nil, &Error{Reason: ReasonUnsupported, Err: fmt.Errorf("%v and %v have different address families", original, app)}
	}
	shared.Lock()
	defer shared.Unlock()
	if err := r.prepareLocked(); err != nil {
		return nil, err
	}
	c := connectionOf(r.netns, local, app)
	switch err := shared.objects.Sources.Update(c, newSourceEntry(original), ebpf.UpdateNoExist); {
	case errors.Is(err, ebpf.ErrKeyExist):
		return nil, unix.EADDRINUSE
	case errors.Is(err, unix.E2BIG):
		return nil, ErrFull
	case err != nil:
		return nil, fmt.Errorf("add source address mapping: %w", err)
	}
	shared.users++
	return func() {
		shared.Lock()
		defer shared.Unlock()
		_ = shared.objects.Sources.Delete(c) // nothing else deletes it
		releaseLocked()
	}, nil
}
