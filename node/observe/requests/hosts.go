//go:build linux

package requests

import (
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/crypto/cryptobyte"
	"golang.org/x/net/dns/dnsmessage"
)

const (
	// maxHosts limits each of the Tracker's maps of host names, and maxAliases the names of one address.
	maxHosts, maxAliases = 8192, 8
	// maxHostName is the length of the longest name in DNS.
	maxHostName = 253
	// aliasTime is how long a program is taken to use a name after it has resolved another to the same
	// address. Java keeps answers for 30 s.
	aliasTime = time.Minute
)

// An addressKey is an address as one container sees it. No container learns names from another.
type addressKey struct {
	cgroup uint64
	addr   netip.Addr
}

// An alias is a name that was resolved to an address.
type alias struct {
	name string
	time time.Duration
}

// A servedKey is a host name under which a container has been called.
type servedKey struct {
	cgroup uint64
	host   string
}

// putHost sets a key of a map that drops an arbitrary entry when it is full.
func putHost[K comparable, V any](m map[K]V, key K, value V) {
	if len(m) >= maxHosts {
		for other := range m {
			delete(m, other)
			break
		}
	}
	m[key] = value
}

// learnAddresses records the answers for name, which parser has reached.
func (t *Tracker) learnAddresses(e *Event, name string, parser *dnsmessage.Parser) {
	for err := parser.SkipAllQuestions(); err == nil; {
		key := addressKey{cgroup: e.Cgroup}
		switch h, _ := parser.AnswerHeader(); h.Type {
		case dnsmessage.TypeA:
			var r dnsmessage.AResource
			r, err = parser.AResource()
			key.addr = netip.AddrFrom4(r.A)
		case dnsmessage.TypeAAAA:
			var r dnsmessage.AAAAResource
			r, err = parser.AAAAResource()
			key.addr = netip.AddrFrom16(r.AAAA).Unmap()
		default:
			err = parser.SkipAnswer()
		}
		if err == nil && key.addr.IsValid() {
			others := slices.DeleteFunc(t.aliases[key], func(a alias) bool { return a.name == name })
			putHost(t.aliases, key, slices.Insert(others[:min(len(others), maxAliases-1)], 0, alias{name, e.Time}))
		}
	}
}

// A claim is what a client says about its server in Host, :authority or the server name of TLS.
type claim struct {
	// authority is the latest text, and name its host if that is a name.
	authority, name string
	// indirect is set once the connection is known to come from a proxy or to lead to one.
	indirect bool
}

// claimHost takes note of a host with an optional port. defaultPorts says that no port means 80 or 443.
func (c *conn) claimHost(authority []byte, defaultPorts bool) {
	t := c.tracker
	if string(authority) == c.claim.authority || len(authority) > maxHostName+len(":65535") {
		return
	}
	t.scratch = append(t.scratch[:0], authority...)
	c.claim.authority = t.hostText(t.scratch)
	name, port, hasPort := strings.Cut(c.claim.authority, ":")
	c.claim.name = strings.TrimSuffix(name, ".")
	if !isHostName(c.claim.name) {
		c.claim.name = ""
	}
	key := servedKey{c.cgroup, c.claim.name}
	if c.side == Server {
		if !t.served[key] {
			putHost(t.served, key, true)
		}
		return
	}
	otherPort := defaultPorts && c.peer.Port() != 80 && c.peer.Port() != 443
	if hasPort {
		n, _ := strconv.Atoi(port)
		otherPort = n != int(c.peer.Port())
	}
	// A reverse proxy passes on the name under which it was called.
	c.findHost(!otherPort && !t.served[key])
}

// markIndirect declares that the names in this connection's requests are not those of its peer.
func (c *conn) markIndirect() {
	if !c.claim.indirect && c.side == Client {
		c.claim.indirect = true
		c.findHost(false)
	}
}

// findHost names a client's peer. The container's own lookups come first, and the claim chooses
// among them. Without any, the claim counts if it is plausible.
func (c *conn) findHost(plausible bool) {
	aliases := c.tracker.aliases[addressKey{c.cgroup, c.peer.Addr()}]
	claimed := slices.IndexFunc(aliases, func(a alias) bool {
		domain, ok := strings.CutPrefix(a.name, c.claim.name) // the resolver may have added a search domain
		return ok && (domain == "" || domain[0] == '.')
	})
	switch {
	case claimed >= 0:
		c.host = aliases[claimed].name
	case len(aliases) == 1 || (len(aliases) > 1 && aliases[0].time-aliases[1].time > aliasTime):
		c.host = aliases[0].name
	case plausible && !c.claim.indirect:
		c.host = c.claim.name
	default:
		c.host = ""
	}
}

// isHostName is false for an address, whose last label begins with a digit or which is in brackets.
func isHostName(s string) bool {
	for i := range len(s) {
		if c := s[i]; !isLetter(c) && !isDigit(c) && c != '-' && c != '.' && c != '_' {
			return false
		}
	}
	last := s[strings.LastIndexByte(s, '.')+1:]
	return len(s) <= maxHostName && last != "" && !isDigit(last[0])
}

// serverName returns the server name in a record with a whole ClientHello (RFC 8446, section 4.1.2,
// and RFC 6066, section 3), or nothing.
func serverName(record cryptobyte.String) []byte {
	const toSessionID = 5 + 4 + 2 + 32 // the headers of the record and the message, the version and the random
	var skipped, extensions, data, name cryptobyte.String
	ok := record.Skip(toSessionID) && record.ReadUint8LengthPrefixed(&skipped) && record.ReadUint16LengthPrefixed(&skipped) &&
		record.ReadUint8LengthPrefixed(&skipped) && record.ReadUint16LengthPrefixed(&extensions)
	for kind := uint16(0); ok && extensions.ReadUint16(&kind) && extensions.ReadUint16LengthPrefixed(&data); {
		if kind == 0 && data.Skip(3) && data.ReadUint16LengthPrefixed(&name) {
			break
		}
	}
	return name
}
