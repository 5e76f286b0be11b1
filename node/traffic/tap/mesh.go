//go:build linux

package tap

import (
	"net/netip"
	"slices"
	"time"

	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockdiag"
	"trivet/node/traffic/sniff"
)

// verdictLifetime is how long the connections of a caller are taken to go the same way.
const verdictLifetime = 10 * time.Second

// A meshFilter leaves out the connections that a service mesh diverts to its proxy. Their packets
// have the application's port, but the proxy's own connection, over loopback, repeats their
// requests, and is the one without TLS.
type meshFilter struct {
	sniff.Handler
	ns *netns.Handle
	// verdicts says by address whether a caller's connections are diverted. It was emptied at cleared.
	verdicts map[netip.Addr]bool
	cleared  time.Time
	// latest is the last verdict. known is set once there has been evidence for one.
	latest, known bool
	// hasTPROXY is nil until the listeners have been inspected.
	hasTPROXY *bool
	// lookups is the number of callers that may be looked up before the next Advance.
	lookups int
}

func (f *meshFilter) Accept(c sniff.Conn) sniff.Stream {
	if !c.Loopback && f.isDiverted(c) {
		return nil
	}
	return f.Handler.Accept(c)
}

func (f *meshFilter) Advance(p sniff.Progress) {
	f.lookups = maxLookups
	if p.Time.Sub(f.cleared).Abs() > verdictLifetime {
		clear(f.verdicts)
		f.cleared, f.hasTPROXY = p.Time, nil
	}
	f.Handler.Advance(p)
}

func (f *meshFilter) isDiverted(c sniff.Conn) bool {
	if diverted, found := f.verdicts[c.Caller.Addr()]; found {
		return diverted
	}
	if f.lookups == 0 {
		return f.latest
	}
	f.lookups--
	diverted, certain := f.lookUp(c)
	if certain {
		f.verdicts[c.Caller.Addr()], f.known = diverted, true
	}
	if certain || !f.known {
		f.latest = diverted
	}
	return f.latest
}

// lookUp asks the kernel about a connection, which may have been closed since its packets were copied.
func (f *meshFilter) lookUp(c sniff.Conn) (diverted, certain bool) {
	// REDIRECT leaves a record that outlasts the connection.
	if port, err := sockdiag.TranslatePort(f.ns, c.Caller, c.Server); err == nil && port != c.Server.Port() {
		return true, true
	}
	if !f.usesTPROXY(c.Server.Port()) {
		return false, true
	}
	// TPROXY shows only in the socket, which inherits the option of the proxy's listener.
	s, err := sockdiag.Lookup(f.ns, c.Server, c.Caller)
	if err != nil || s.Inode == 0 {
		return true, false
	}
	return s.Transparent, true
}

// usesTPROXY reports whether a listener of another port can take the connections of port.
func (f *meshFilter) usesTPROXY(port uint16) bool {
	if f.hasTPROXY == nil {
		listeners, _ := sockdiag.Listeners(f.ns) // without them, a request is better seen twice than never
		listeners = slices.DeleteFunc(listeners, func(s sockdiag.Socket) bool { return !s.Transparent })
		// An application may listen with that option itself.
		isOwn := func(s sockdiag.Socket) bool { return s.Local.Port() == port }
		f.hasTPROXY = new(len(listeners) > 0 && !slices.ContainsFunc(listeners, isOwn))
	}
	return *f.hasTPROXY
}
