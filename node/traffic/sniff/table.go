//go:build linux

package sniff

import (
	"net/netip"
	"slices"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip/header"
)

const (
	// maxConns bounds the connections of a capture. A further one replaces another, which is joined
	// again at its next packet.
	maxConns = 1 << 16
	// unusedLifetime is how long a connection is remembered that has nothing worth remembering.
	unusedLifetime = 10 * time.Second
)

type connKey struct{ caller, server endpoint }

// A table sorts packets into connections.
type table struct {
	cfg     Config
	handler Handler
	conns   map[connKey]*conn
	// heldBytes is the memory of all held segments.
	heldBytes int
	// speakers has the last speakers of the older connections that have not been seen yet.
	speakers map[connKey]Speaker
	swept    time.Time
}

func newTable(cfg Config, h Handler, speakers map[connKey]Speaker) *table {
	return &table{cfg: cfg, handler: h, conns: map[connKey]*conn{}, speakers: speakers}
}

func endpointOf(a netip.AddrPort) endpoint { return endpoint{addr: a.Addr().As16(), port: a.Port()} }

func (e endpoint) addrPort() netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom16(e.addr).Unmap(), e.port)
}

func (t *table) add(p *packet) {
	key, d := t.orient(p)
	c := t.conns[key]
	if c != nil && c.isReplacedBy(d, p) {
		t.remove(key)
		c = nil
	}
	if c == nil {
		if !t.wants(key.server) || p.has(header.TCPFlagRst) {
			return
		}
		c = t.insert(key, p)
	}
	if !c.add(d, p) {
		t.remove(key)
	}
}

// orient returns the connection of p, and its direction.
func (t *table) orient(p *packet) (connKey, Direction) {
	// A caller may use the same port number as the server.
	reversed := connKey{caller: p.to, server: p.from}
	if p.to.port != t.cfg.Port || (p.from.port == t.cfg.Port && t.conns[reversed] != nil) {
		return reversed, Output
	}
	return connKey{caller: p.from, server: p.to}, Input
}

func (t *table) wants(server endpoint) bool {
	return server.port == t.cfg.Port && (len(t.cfg.Addrs) == 0 || slices.Contains(t.cfg.Addrs, server.addrPort().Addr()))
}

func (t *table) insert(key connKey, p *packet) *conn {
	if len(t.conns) >= maxConns {
		t.evict()
	}
	c := &conn{table: t, Conn: Conn{
		Caller: key.caller.addrPort(), Server: key.server.addrPort(), Loopback: p.loopback, Joined: !p.has(header.TCPFlagSyn),
	}}
	if c.Joined {
		c.LastSpeaker = t.speakers[key]
	}
	delete(t.speakers, key)
	t.conns[key] = c
	return c
}

// evict forgets the least valuable of a few random connections, so that a flood of handshakes
// displaces only itself.
func (t *table) evict() {
	const candidates = 8
	var victim connKey
	var oldest *conn
	left := candidates
	for key, c := range t.conns {
		if oldest == nil || !c.accepted || c.lastPacket.Before(oldest.lastPacket) {
			victim, oldest = key, c
		}
		left--
		if left == 0 || !c.accepted {
			break
		}
	}
	t.remove(victim)
}

func (t *table) remove(key connKey) {
	c := t.conns[key]
	delete(t.conns, key)
	c.close()
}

func (t *table) advance(p Progress) {
	if p.Dropped > 0 {
		t.speakers = nil // any of them may have spoken since
	}
	if p.Time.Sub(t.swept).Abs() >= unusedLifetime {
		t.swept = p.Time
		for key, c := range t.conns {
			if c.isUnused() && p.Time.Sub(c.lastPacket) >= unusedLifetime {
				t.remove(key)
			}
		}
	}
	t.handler.Advance(p)
}

func (t *table) closeAll() {
	for key := range t.conns {
		t.remove(key)
	}
}
