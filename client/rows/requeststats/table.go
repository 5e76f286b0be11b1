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
	t.learnRoutes()
	type ranked struct {
		key        key
		importance float64
	}
	for len(t.cells) > maxCells*3/4 {
		t.combined = true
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

// learnRoutes combines the paths that differ only in a parameter, and returns their patterns.
func (t *table) learnRoutes() patterns {
	learned, cells := learnPatterns(t.cells), t.cells
	t.cells = make(map[key]*cell)
	for k, c := range cells {
		ensure(t.cells, learned.apply(k)).merge(c)
	}
	return learned
}

// importance lets a failure or a slow answer outweigh many ordinary requests.
func (c *cell) importance() float64 {
	return float64(c.requests+c.undecoded) + 100*(float64(c.errors+c.unanswered+c.waiting)+c.max.Seconds())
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
}

func newSummary() *summary { return &summary{names: make(peerNames)} }

func (s *summary) add(r *request) {
	// A loopback address means another workload in each pod.
	if r.address.IsValid() && !r.address.Addr().IsLoopback() {
		s.names.learn(r)
	}
	if r.self.Workload != "" {
		s.flows.cell(key{self: r.self, peer: r.peer, served: r.served, protocol: r.protocol}).add(r)
	}
	pod := s.pods.cell(key{self: r.self, served: r.served, node: r.node, pod: r.pod})
	if r.isCounted() {
		pod.add(r)
	}
	route := key{self: r.self, served: r.served, protocol: r.protocol, operation: r.operation, name: r.name}
	if !r.served {
		route.peer = r.peer
	}
	c := s.routes.cell(route)
	c.add(r)
	if r.outcome != undecoded {
		c.history.add(newSample(r))
	}
}

// isCounted reports whether a request belongs in the totals of its workload. One call can need many DNS queries.
func (r *request) isCounted() bool { return r.served || r.protocol != "dns" }

func (s *summary) merge(other *summary, names peerNames) {
	s.pods.merge(&other.pods, nil)
	s.flows.merge(&other.flows, names)
	s.routes.merge(&other.routes, names)
}

// A peerAddress is an address in the rows of a namespace. That of a caller has the port 0.
type peerAddress struct {
	namespace string
	address   netip.AddrPort
	// asHost selects the address's host name, instead of its name in the cluster.
	asHost bool
}

// peerNames holds the names that rows have for at most maxCells addresses. A node that has just
// started, or cannot reach the servers, records only the address. The name is zero if rows disagree.
type peerNames map[peerAddress]Endpoint

func (n peerNames) learn(r *request) {
	switch {
	case r.peer.Address == "":
		n.add(peerAddress{r.self.Namespace, r.address, false}, r.peer)
	case r.peer.Host != "":
		n.add(peerAddress{r.self.Namespace, r.address, true}, Endpoint{Host: r.peer.Host})
	}
}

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
	return cmp.Or(n[peerAddress{self.Namespace, address, false}], Endpoint{Host: peer.Host}, n[peerAddress{self.Namespace, address, true}], peer)
}

// sides holds a cell for each side of some requests.
type sides struct{ served, calls cell }

func (s *sides) side(served bool) *cell {
	if served {
		return &s.served
	}
	return &s.calls
}
