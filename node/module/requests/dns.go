package requests

import (
	"bytes"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/net/dns/dnsmessage"
)

const (
	// retryDelay is less than any resolver's timeout. Queries that are closer together are
	// separate lookups or, with one ID, one lookup that asks several servers at once.
	retryDelay = 200 * time.Millisecond
	// maxAttempts is what glibc makes with three servers.
	maxAttempts = 6
	// maxSameLookups limits the concurrent lookups of one name by one client.
	maxSameLookups = 256
	lookupSize     = 3 * entrySize
	// lookupLimit is the part of its limit that a cgroup can fill with lookups, which cannot
	// be evicted.
	lookupLimit = 4 << 20
)

// A lookupKey identifies the queries that can be retries of each other.
type lookupKey struct {
	name string
	kind dnsmessage.Type
	// A client is known by its process on its own side, and by its address on the server's.
	pid    uint32
	client netip.Addr
}

// A lookup is a question and the attempts to get its answer.
type lookup struct {
	exchange
	attempts []attempt
	retried  bool
}

// An attempt identifies a query and its response.
type attempt struct {
	conn uint64
	id   uint16
	port uint16 // the client's, on the server's side
}

var (
	dnsTypes = map[dnsmessage.Type]string{
		1: "A", 2: "NS", 5: "CNAME", 6: "SOA", 12: "PTR", 15: "MX", 16: "TXT", 28: "AAAA", 33: "SRV",
		35: "NAPTR", 43: "DS", 48: "DNSKEY", 64: "SVCB", 65: "HTTPS", 255: "ANY", 257: "CAA",
	}
	dnsCodes = strings.Fields("NOERROR FORMERR SERVFAIL NXDOMAIN NOTIMP REFUSED")
)

func (t *Tracker) addDatagram(e *Event) {
	var parser dnsmessage.Parser
	header, err := parser.Start(e.Data)
	if err != nil || header.OpCode != 0 {
		return
	}
	question, err := parser.Question()
	if err != nil || question.Class != dnsmessage.ClassINET {
		return
	}
	key := lookupKey{name: t.dnsName(&question.Name), kind: question.Type, pid: e.PID}
	a := attempt{conn: e.Conn, id: header.ID}
	side := Client
	if e.Sent == header.Response {
		side, key.pid, key.client, a.port = Server, 0, e.Peer.Addr(), e.Peer.Port()
	}
	if !header.Response {
		t.addQuery(e, key, a, side)
		return
	}
	t.answerLookup(e, key, a, header.RCode)
	if side == Server {
		// The event of the query may have had no peer.
		key.client, a.port = netip.Addr{}, 0
		t.answerLookup(e, key, a, header.RCode)
	}
}

// dnsName returns name in lower case, since resolvers vary the case, and without its last dot.
func (t *Tracker) dnsName(name *dnsmessage.Name) string {
	b := name.Data[:name.Length]
	for i, c := range b {
		switch {
		case 'A' <= c && c <= 'Z':
			b[i] += 'a' - 'A'
		case c <= ' ' || c > '~':
			b[i] = '?'
		}
	}
	if len(b) > 1 {
		b = bytes.TrimSuffix(b, []byte("."))
	}
	return t.intern(b)
}

// findRetried returns the lookup that a query repeats, or nil.
func findRetried(lookups []*lookup, a attempt, now time.Duration) *lookup {
	for _, l := range lookups {
		if l.attempts[0].id == a.id && len(l.attempts) < maxAttempts {
			return l
		}
	}
	// Go and others take a new socket and a new ID for each attempt.
	for _, l := range lookups {
		sameClient := l.Side == Client || l.Peer.IsValid()
		if sameClient && now-l.active >= retryDelay && len(l.attempts) < maxAttempts && !l.reported {
			return l
		}
	}
	return nil
}

func (t *Tracker) addQuery(e *Event, key lookupKey, a attempt, side Side) {
	g := t.group(e.Cgroup)
	l := findRetried(g.lookups[key], a, e.Time)
	if l == nil {
		o := origin{side: side}
		o.update(t, e)
		l = &lookup{exchange: exchange{Request: o.newRequest("dns", e.Time)}}
		l.Route, l.Operation = key.name, dnsTypes[key.kind]
		if l.Operation == "" {
			l.Operation = "TYPE" + strconv.Itoa(int(key.kind))
		}
		full := g.lookupCount*lookupSize >= lookupLimit || len(g.lookups[key]) == maxSameLookups
		if full || !t.makeRoom(g, lookupSize) {
			t.reportUndecoded(&l.exchange, StatusMemory)
			return
		}
		if g.lookups == nil {
			g.lookups = make(map[lookupKey][]*lookup)
		}
		g.lookups[key] = append(g.lookups[key], l)
		g.lookupCount++
		t.charge(g, lookupSize)
	}
	l.attempts = append(l.attempts, a)
	l.retried = l.retried || e.Time-l.Time >= retryDelay
	l.active = e.Time
	l.RequestBytes += uint64(e.Size)
}

func (t *Tracker) answerLookup(e *Event, key lookupKey, a attempt, code dnsmessage.RCode) {
	g := t.groups[e.Cgroup]
	if g == nil {
		return
	}
	t.removeLookups(g, key, func(l *lookup) bool {
		if !slices.Contains(l.attempts, a) {
			return false
		}
		if !l.Peer.IsValid() {
			l.Peer = e.Peer
		}
		l.ResponseBytes, l.Status = uint64(e.Size), "RCODE"+strconv.Itoa(int(code))
		if int(code) < len(dnsCodes) {
			l.Status = dnsCodes[code]
		}
		if code != dnsmessage.RCodeSuccess && code != dnsmessage.RCodeNameError {
			l.Outcome = Error
		} else if l.retried {
			l.fail("retried")
		}
		t.report(&l.exchange, e.Time)
		return true
	})
}

func (t *Tracker) expireLookups(g *group, now time.Duration) {
	for key := range g.lookups {
		t.removeLookups(g, key, func(l *lookup) bool {
			if now-l.Time >= Deadline {
				t.reportUnanswered(&l.exchange, now)
			}
			// A lookup that has been reported still absorbs its retries.
			return now-l.active >= Deadline
		})
	}
}

func (t *Tracker) removeLookups(g *group, key lookupKey, done func(*lookup) bool) {
	before := len(g.lookups[key])
	rest := slices.DeleteFunc(g.lookups[key], done)
	if len(rest) == 0 {
		delete(g.lookups, key)
	} else {
		g.lookups[key] = rest
	}
	g.lookupCount -= before - len(rest)
	t.charge(g, -(before-len(rest))*lookupSize)
}
