package limit

import (
	"container/list"
	"math"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
)

// reservedConns is the room for each reserved address. A server opens a handful of
// connections to a peer at once.
const reservedConns = 16

// A Gate counts unauthenticated connections. It is safe for concurrent use.
type Gate struct {
	limit     int
	evictions atomic.Uint64

	mu       sync.Mutex
	entries  list.List              // of *entry, oldest first; guarded by mu
	sources  map[netip.Addr]*source // guarded by mu
	reserved map[netip.Addr]bool    // guarded by mu
}

type source struct {
	addr  netip.Addr
	count int
	free  int // connections that chooseVictim does not count
}

type entry struct {
	source *source // nil once removed
	evict  func()
}

// NewGate returns a Gate that holds up to limit connections. limit must be positive.
func NewGate(limit int) *Gate {
	return &Gate{limit: limit, sources: make(map[netip.Addr]*source)}
}

// Admit counts a connection from remote until release is called, which is
// idempotent. Until then a later Admit may call evict, once, to close the connection.
func (g *Gate) Admit(remote net.Addr, evict func()) (release func()) {
	added, victim := g.add(remote, evict)
	if victim != nil {
		g.evictions.Add(1)
		victim.evict()
	}
	return func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.remove(added)
	}
}

// add appends an entry. If that exceeds the limit, it removes and returns a victim.
func (g *Gate) add(remote net.Addr, evict func()) (added *list.Element, victim *entry) {
	g.mu.Lock()
	defer g.mu.Unlock()
	addr, free := Source(remote), 0
	if host := hostAddr(remote); g.reserved[host] {
		addr, free = host, reservedConns
	}
	if g.sources[addr] == nil {
		g.sources[addr] = &source{addr: addr}
	}
	g.sources[addr].count++
	g.sources[addr].free = free
	added = g.entries.PushBack(&entry{source: g.sources[addr], evict: evict})
	if g.entries.Len() > g.limit {
		victim = g.remove(g.chooseVictim())
	}
	return added, victim
}

// Reserve replaces the addresses for which room is kept. Their first few connections
// survive a flood from any number of other addresses.
func (g *Gate) Reserve(addrs []netip.Addr) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.reserved = make(map[netip.Addr]bool, len(addrs))
	for _, addr := range addrs {
		g.reserved[addr.Unmap()] = true
	}
}

// Evictions returns the number of evicted connections.
func (g *Gate) Evictions() uint64 { return g.evictions.Load() }

// Len returns the number of counted connections.
func (g *Gate) Len() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.entries.Len()
}

// chooseVictim returns the oldest connection of the largest sources.
func (g *Gate) chooseVictim() (victim *list.Element) {
	most := math.MinInt
	for el := g.entries.Front(); el != nil; el = el.Next() {
		if s := el.Value.(*entry).source; s.count-s.free > most {
			victim, most = el, s.count-s.free
		}
	}
	return victim
}

func (g *Gate) remove(el *list.Element) *entry {
	e := g.entries.Remove(el).(*entry)
	if e.source != nil {
		e.source.count--
		if e.source.count == 0 {
			delete(g.sources, e.source.addr)
		}
		e.source = nil
	}
	return e
}

// Source returns the IPv4 address of a peer or its IPv6 /64, which one host often owns.
func Source(remote net.Addr) netip.Addr {
	addr := hostAddr(remote)
	if addr.Is6() {
		return netip.PrefixFrom(addr, 64).Masked().Addr()
	}
	return addr
}

func hostAddr(remote net.Addr) netip.Addr {
	tcp, _ := remote.(*net.TCPAddr) // nil yields the zero address
	return tcp.AddrPort().Addr().Unmap()
}
