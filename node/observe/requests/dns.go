//go:build linux

package requests

import (
	"bytes"
	"net/netip"
	"slices"
	"strconv"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/net/dns/dnsmessage"
)

const (
	// retryDelay is less than any resolver's timeout. Queries that are closer together are
	// separate lookups or, with one ID, one lookup that asks several servers at once.
	retryDelay = 200 * time.Millisecond
	// giveUpTime is the silence after which a lookup counts as given up. Resolvers wait 5 s by default.
	giveUpTime = 10 * time.Second
	// maxAttempts is the number of attempts that glibc makes with three servers.
	maxAttempts = 6
	// maxSameLookups limits the concurrent lookups of one name by one client.
	maxSameLookups = 256
	// maxLookups limits the lookups in progress, each of which takes about a kilobyte.
	maxLookups = 16384
)

// A lookupKey identifies the queries that can be retries of each other.
type lookupKey struct {
	name string
	kind dnsmessage.Type
	// cgroup separates the servers that one client asks.
	cgroup uint64
	// A client is known by its process on its own side, and by its address on the server's.
	pid    uint32
	client netip.Addr
}

// A lookup is a question and the attempts to get its answer.
type lookup struct {
	exchange
	attempts []attempt
}

// An attempt is a query that has been sent.
type attempt struct {
	queryID
	time time.Duration
	size int
}

// A queryID identifies a query and its response.
type queryID struct {
	conn uint64
	id   uint16
	port uint16 // the client's, on the server's side
}

// namedTypes are the types that rows give by name. Queries of users match the others as TYPE and a number.
var namedTypes = []uint16{
	dns.TypeA, dns.TypeAAAA, dns.TypeNS, dns.TypeCNAME, dns.TypeSOA, dns.TypePTR, dns.TypeMX, dns.TypeTXT,
	dns.TypeSRV, dns.TypeNAPTR, dns.TypeDS, dns.TypeDNSKEY, dns.TypeSVCB, dns.TypeHTTPS, dns.TypeANY, dns.TypeCAA,
}

func formatDNSType(kind dnsmessage.Type) string {
	if slices.Contains(namedTypes, uint16(kind)) {
		return dns.Type(kind).String()
	}
	return "TYPE" + strconv.Itoa(int(kind))
}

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
	key := lookupKey{name: t.hostText(question.Name.Data[:question.Name.Length]), kind: question.Type, cgroup: e.Cgroup, pid: e.PID}
	a := queryID{conn: e.Conn, id: header.ID}
	side := Client
	if e.Sent == header.Response {
		side, key.pid, key.client, a.port = Server, 0, e.Peer.Addr(), e.Peer.Port()
	}
	if !header.Response {
		t.addQuery(e, key, a, side)
		return
	}
	t.answerLookup(e, key, a, header.RCode)
	if side == Client {
		t.learnAddresses(e, key.name, &parser)
	} else {
		// The event of the query may have had no peer: sock_recv_length fires before recvfrom has stored the address.
		key.client, a.port = netip.Addr{}, 0
		t.answerLookup(e, key, a, header.RCode)
	}
}

// hostText returns a name in lower case, since resolvers vary the case, and without its last dot. It changes b.
func (t *Tracker) hostText(b []byte) string {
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
func findRetried(lookups []*lookup, a queryID, now time.Duration) *lookup {
	for _, l := range lookups {
		if l.attempts[0].id == a.id && len(l.attempts) < maxAttempts {
			return l
		}
	}
	// Some resolvers, such as Go's, take a new socket and a new ID for each attempt.
	for _, l := range lookups {
		sameClient := l.Side == Client || l.Peer.IsValid()
		if sameClient && now-l.active >= retryDelay && len(l.attempts) < maxAttempts {
			return l
		}
	}
	return nil
}

func (t *Tracker) addQuery(e *Event, key lookupKey, a queryID, side Side) {
	l := findRetried(t.lookups[key], a, e.Time)
	if l == nil {
		o := origin{side: side}
		o.update(t, e)
		l = &lookup{exchange: exchange{Request: o.newRequest("dns", e.Time)}}
		l.Route, l.Operation = key.name, formatDNSType(key.kind)
		if t.lookupCount == maxLookups || len(t.lookups[key]) == maxSameLookups {
			t.reportUndecoded(&l.exchange, StatusMemory)
			return
		}
		t.lookups[key] = append(t.lookups[key], l)
		t.lookupCount++
	}
	l.attempts = append(l.attempts, attempt{a, e.Time, e.Size})
	l.active = e.Time
	l.RequestBytes += uint64(e.Size)
}

func (t *Tracker) answerLookup(e *Event, key lookupKey, a queryID, code dnsmessage.RCode) {
	open := t.lookups[key][:0]
	for _, l := range t.lookups[key] {
		if !slices.ContainsFunc(l.attempts, func(b attempt) bool { return b.queryID == a }) {
			open = append(open, l)
			continue
		}
		// A client that still reads this answer has not replaced its query. So later queries with
		// other IDs are another lookup, which takes the place of this lookup.
		if next := l.splitAfter(a.id); next != nil {
			open = append(open, next)
		}
		if !l.Peer.IsValid() {
			l.Peer = e.Peer
		}
		l.ResponseBytes = uint64(e.Size)
		l.setResult(code, l.attempts[len(l.attempts)-1].time)
		t.report(&l.exchange, e.Time)
	}
	t.keepLookups(key, open)
}

// splitAfter moves the attempts after the last one with id to a new lookup. It returns nil if there are none.
func (l *lookup) splitAfter(id uint16) *lookup {
	n := len(l.attempts)
	for l.attempts[n-1].id != id {
		n--
	}
	if n == len(l.attempts) {
		return nil
	}
	next := *l
	l.attempts, next.attempts = l.attempts[:n], l.attempts[n:]
	next.Time, next.RequestBytes = next.attempts[0].time, 0
	for _, a := range next.attempts {
		next.RequestBytes += uint64(a.size)
	}
	l.RequestBytes -= next.RequestBytes
	return &next
}

// setResult sets the status and the outcome from an answer. asked is the time of the latest query with its ID.
func (l *lookup) setResult(code dnsmessage.RCode, asked time.Duration) {
	l.Status = "RCODE" + strconv.Itoa(int(code))
	if code <= dnsmessage.RCodeRefused {
		l.Status = dns.RcodeToString[int(code)]
	}
	l.succeed()
	if code != dnsmessage.RCodeSuccess && code != dnsmessage.RCodeNameError {
		l.Outcome = Error
	} else if asked-l.Time >= retryDelay {
		l.fail("retried")
	}
}

func (t *Tracker) expireLookups(now time.Duration) {
	for key, lookups := range t.lookups {
		open := lookups[:0]
		for _, l := range lookups {
			if now-l.active >= giveUpTime {
				t.reportUnanswered(&l.exchange, now)
			} else {
				open = append(open, l)
			}
		}
		t.keepLookups(key, open)
	}
}

// keepLookups shortens the lookups of key to open, which must start at the same element.
func (t *Tracker) keepLookups(key lookupKey, open []*lookup) {
	ended := t.lookups[key][len(open):]
	t.lookupCount -= len(ended)
	clear(ended) // for the garbage collector
	if len(open) == 0 {
		delete(t.lookups, key)
	} else {
		t.lookups[key] = open
	}
}
