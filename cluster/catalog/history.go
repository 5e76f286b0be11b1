//go:build linux

package catalog

import (
	"maps"
	"net/netip"
	"sync"
	"time"

	"trivet/fsm"
)

const (
	// placementMemory is how long nodes keep rows by default.
	placementMemory time.Duration = fsm.DefaultRowRetention
	// addressMemory must exceed the age that a row has when its node asks for the name of its peer.
	// The rows of unanswered requests are the oldest at that time.
	addressMemory = 5 * time.Minute
	// reportLag is how long a pod may use an address before the catalog knows that.
	reportLag = 10 * time.Second
	// releaseLag is how long the catalog may still show an address that has been given to
	// another pod.
	releaseLag = 2 * time.Second
)

// A Peer names the pod or the Service at an address. Only Namespace is always set.
type Peer struct {
	Namespace, Workload string
	// Service is the one whose cluster IP the address is.
	Service string
	// Headless has, by port, the headless Service that lists the address.
	Headless map[uint32]string
}

// An Ownership is a period in which a peer had an address. A zero Start or End leaves that side open.
type Ownership struct {
	Peer
	Start, End time.Time
}

// A History remembers the recent past of a catalog, because rows outlive their pods. Its size
// follows the rate of changes. The zero value is empty, and it is safe for concurrent use.
type History struct {
	mu        sync.Mutex
	left      map[string]map[string]time.Time // guarded by mu; by node and namespace
	addresses map[netip.Addr]handover         // guarded by mu
	pruned    time.Time                       // guarded by mu
}

// A handover describes the latest changes of an address.
type handover struct {
	// taken is when the present owner appeared. It is zero if there is none.
	taken time.Time
	// former is zero if no owner is remembered.
	former Ownership
}

// RecordExit notes that a pod of a namespace has left a node.
func (h *History) RecordExit(now time.Time, node, namespace string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.pruneLocked(now)
	if h.left[node] == nil {
		h.left[node] = make(map[string]time.Time)
	}
	h.left[node][namespace] = now
}

// FormerNamespaces returns the namespaces that [History.RecordExit] has noted for a node,
// with the time of their last exit. The caller owns the result, which is not nil.
func (h *History) FormerNamespaces(now time.Time, node string) map[string]time.Time {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.pruneLocked(now)
	return maps.Collect(maps.All(h.left[node]))
}

// RecordTake notes that an address has a new owner.
func (h *History) RecordTake(now time.Time, addr netip.Addr) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.pruneLocked(now)
	h.addresses[addr] = handover{taken: now, former: h.addresses[addr].former}
}

// RecordRelease notes that the only owner of an address has given it up.
func (h *History) RecordRelease(now time.Time, addr netip.Addr, owner Peer) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.pruneLocked(now)
	h.addresses[addr] = handover{former: Ownership{Peer: owner, Start: h.addresses[addr].start(), End: now}}
}

// RecordOverlap notes that several owners have shown an address, and one of them has gone.
// It is unknown who had it until now.
func (h *History) RecordOverlap(now time.Time, addr netip.Addr) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.pruneLocked(now)
	h.addresses[addr] = handover{taken: now, former: Ownership{End: now}}
}

// start returns the earliest time that certainly belongs to the present owner.
func (o handover) start() time.Time {
	if o.taken.IsZero() {
		return o.former.End
	}
	earliest := o.taken.Add(-reportLag)
	if o.former.End.After(earliest) {
		return o.former.End
	}
	return earliest
}

// Ownerships returns the periods of an address's owners. present is zero if it has none.
func (h *History) Ownerships(addr netip.Addr, present Peer) (periods []Ownership) {
	h.mu.Lock()
	defer h.mu.Unlock()
	o := h.addresses[addr]
	if present.Namespace != "" {
		periods = append(periods, Ownership{Peer: present, Start: o.start()})
	}
	if former := o.former; former.Namespace != "" {
		// After a quick handover, the last moments of the former owner may have been the present one's.
		if !o.taken.IsZero() && o.taken.Sub(former.End) < reportLag {
			former.End = former.End.Add(-releaseLag)
		}
		periods = append(periods, former)
	}
	return periods
}

// pruneLocked forgets the entries that are too old, at most once a minute.
func (h *History) pruneLocked(now time.Time) {
	if h.left == nil {
		h.left, h.addresses = make(map[string]map[string]time.Time), make(map[netip.Addr]handover)
	}
	if now.Sub(h.pruned) < time.Minute {
		return
	}
	h.pruned = now
	maps.DeleteFunc(h.addresses, func(_ netip.Addr, o handover) bool {
		return now.Sub(o.taken) > addressMemory && now.Sub(o.former.End) > addressMemory
	})
	for node, namespaces := range h.left {
		maps.DeleteFunc(namespaces, func(_ string, at time.Time) bool { return now.Sub(at) > placementMemory })
		if len(namespaces) == 0 {
			delete(h.left, node)
		}
	}
}
