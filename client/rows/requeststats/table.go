package requeststats

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
)

// maxCells limits the size of a table.
const maxCells = 8192

// A key identifies a cell. Each table leaves the fields empty that it does not need.
type key struct {
	// self recorded the requests, as their server if served is set.
	self, peer                           Endpoint
	served                               bool
	node, pod, protocol, operation, name string
}

// coarser returns the key into which k is combined with similar keys. Repeated calls end at one
// key for each side.
func (k key) coarser() key {
	other := Endpoint{Address: Other}
	switch {
	case k.pod != "" && k.pod != Other:
		k.pod = Other
	case k.node != "":
		k.node = ""
	case k.name != Other && k.operation+k.name != "":
		k.operation, k.name = "", Other
	case k.peer != Endpoint{} && k.peer != other:
		k.peer = other
	default:
		k.self, k.protocol = Endpoint{Command: Other}, ""
	}
	return k
}

func (k key) compare(other key) int {
	return cmp.Or(k.self.compare(other.self), k.peer.compare(other.peer), compareBools(k.served, other.served),
		cmp.Compare(k.pod, other.pod), cmp.Compare(k.name, other.name),
		cmp.Compare(k.operation, other.operation), cmp.Compare(k.protocol, other.protocol))
}

// A table groups requests into at most maxCells cells. The zero value is empty.
type table struct {
	cells map[key]*cell
	// combined is set once cells have lost their identity.
	combined bool
}

// cell returns the cell of k, which is valid until the next call.
func (t *table) cell(k key) *cell {
	if c := t.cells[k]; c != nil {
		return c
	}
	if t.cells == nil {
		t.cells = make(map[key]*cell)
	}
	if len(t.cells) >= maxCells {
		t.shrink()
	}
	return ensure(t.cells, k)
}

// shrink frees at least a quarter of the table by combining the least important cells.
func (t *table) shrink() {
	t.combined = true
	type ranked struct {
		key        key
		importance float64
	}
	for len(t.cells) > maxCells*3/4 {
		all := make([]ranked, 0, len(t.cells))
		for k, c := range t.cells {
			all = append(all, ranked{k, c.importance()})
		}
		slices.SortFunc(all, func(a, b ranked) int { return cmp.Compare(a.importance, b.importance) })
		for _, r := range all[:len(all)-maxCells/2] {
			c := t.cells[r.key]
			delete(t.cells, r.key)
			ensure(t.cells, r.key.coarser()).merge(c)
		}
	}
}

// importance lets a failure or a slow answer outweigh many ordinary requests.
func (c *cell) importance() float64 {
	slow, _ := c.slowerThan(minSlow)
	return float64(c.requests+c.undecoded) + 100*float64(c.errors+c.unanswered+slow)
}

func (t *table) merge(other *table, names peerNames) {
	t.combined = t.combined || other.combined
	for k, c := range other.cells {
		k.peer = names.complete(k.self, k.peer)
		t.cell(k).merge(c)
	}
}

func (t *table) sortedKeys() []key { return slices.SortedFunc(maps.Keys(t.cells), key.compare) }

// ensure returns m[k], which it creates if necessary.
func ensure[K comparable, V any](m map[K]*V, k K) *V {
	v := m[k]
	if v == nil {
		v = new(V)
		m[k] = v
	}
	return v
}

// A summary holds the requests of a period. Separate tables keep a flood of routes from
// displacing pods or peers.
type summary struct {
	pods, flows, routes table
	names               peerNames
	sampled             bool
}

// add records a request of one of the report's workloads.
func (s *summary) add(r *request) {
	s.addFlow(r)
	s.pods.cell(key{self: r.self, served: r.served, node: r.node, pod: r.pod}).add(r)
	route := key{self: r.self, served: r.served, protocol: r.protocol, operation: r.operation, name: r.name}
	if !r.served {
		route.peer = r.peer
	}
	c := s.routes.cell(route)
	c.add(r)
	c.remember(r)
}

// addFlow records a request only for the edges.
func (s *summary) addFlow(r *request) {
	s.sampled = s.sampled || r.weight > 1
	// A loopback address means another workload in each pod.
	if r.peer.Address == "" && r.address.IsValid() && !r.address.Addr().IsLoopback() {
		s.names.add(peerAddress{r.self.Namespace, r.address}, r.peer)
	}
	if r.self.Workload != "" {
		s.flows.cell(key{self: r.self, peer: r.peer, served: r.served, protocol: r.protocol}).add(r)
	}
}

func (s *summary) merge(other *summary, names peerNames) {
	s.pods.merge(&other.pods, nil)
	s.flows.merge(&other.flows, names)
	s.routes.merge(&other.routes, names)
	s.sampled = s.sampled || other.sampled
}

// A peerAddress is an address in the rows of a namespace. That of a caller has the port 0.
type peerAddress struct {
	namespace string
	address   netip.AddrPort
}

// peerNames holds the names that rows have for at most maxCells addresses. A node that has just
// started, or cannot reach the servers, records only the address. The name is zero if rows disagree.
type peerNames map[peerAddress]Endpoint

func (n peerNames) add(a peerAddress, name Endpoint) {
	switch old, known := n[a]; {
	case known && old != name:
		n[a] = Endpoint{}
	case !known && len(n) < maxCells:
		n[a] = name
	}
}

func (n peerNames) merge(other peerNames) {
	for a, name := range other {
		n.add(a, name)
	}
}

// complete returns the peer of self by name, if other rows have one for its address.
func (n peerNames) complete(self, peer Endpoint) Endpoint {
	if peer.Address == "" {
		return peer
	}
	address, _ := netip.ParseAddrPort(peer.Address)
	if caller, err := netip.ParseAddr(peer.Address); err == nil {
		address = netip.AddrPortFrom(caller, 0)
	}
	return cmp.Or(n[peerAddress{self.Namespace, address}], peer)
}

// sides holds a cell for each side of some requests.
type sides struct{ served, calls cell }

func (s *sides) side(served bool) *cell {
	if served {
		return &s.served
	}
	return &s.calls
}
