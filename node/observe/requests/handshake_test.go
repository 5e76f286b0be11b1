//go:build linux

package requests

import (
	"slices"
	"strings"
	"testing"
)

func tlsRecord(kind byte, length int) string {
	return string([]byte{kind, 3, 3, byte(length >> 8), byte(length)}) + strings.Repeat("\xfe", length)
}

var finishedAndData = tlsRecord(tlsData, 53) + tlsRecord(tlsData, 100)

func TestHandshake(t *testing.T) {
	const expired, refusal, failed = "\x15\x03\x03\x00\x02\x02\x2d", "\x15\x03\x03\x00\x02\x02\x28", "tls handshake -> error "
	const unused, used, lost = "tls -> undecoded encrypted", "tls -> unknown", "lost"
	change, alert13, finished13 := tlsRecord(tlsChangeCipher, 1), tlsRecord(tlsData, 19), tlsRecord(tlsData, 53)
	finished12 := tlsRecord(tlsHandshake, 37) + change + tlsRecord(tlsHandshake, 40)
	for name, c := range map[string]struct {
		flights []string // after the ClientHello, beginning with the server's
		want    string
	}{
		"readable alert":       {[]string{serverHello, change + expired}, failed + "certificate expired"},
		"encrypted alert":      {[]string{serverHello, change + alert13}, failed + "rejected by the client"},
		"refusal":              {[]string{refusal}, failed + "handshake failure"},
		"refusal of client":    {[]string{serverHello, finished12, refusal}, failed + "handshake failure"},
		"reset":                {nil, failed + "closed during handshake"},
		"close":                {[]string{serverHello}, failed + "closed during handshake"},
		"close after retry":    {[]string{serverHello, change + tlsRecord(tlsHandshake, 300), serverHello}, failed + "closed during handshake"},
		"server without TLS":   {[]string{reply("400")}, failed + "closed during handshake"},
		"health check 1.3":     {[]string{serverHello, change + finished13 + alert13}, unused},
		"health check 1.2":     {[]string{serverHello, finished12, change, tlsRecord(tlsAlert, 26)}, unused},
		"resumed health check": {[]string{serverHello, change + tlsRecord(tlsHandshake, 40)}, unused},
		"request":              {[]string{serverHello, finished13 + tlsRecord(tlsData, 200), tlsRecord(tlsData, 200)}, used},
		"lost event":           {[]string{serverHello, lost}, used},
	} {
		t.Run(name, func(t *testing.T) {
			bothSides(t, func(t *testing.T, tr *trace) {
				tr.request(clientHello)
				for i, flight := range c.flights {
					dir := direction(1 - i%2)
					if flight == lost {
						tr.offsets[dir] += 58
					} else if dir == toClient && flight == refusal {
						tr.response(flight[:tlsHeaderSize]) // OpenSSL reads the header by itself
						tr.response(flight[tlsHeaderSize:])
					} else {
						tr.move(dir, flight, 0)
					}
				}
				e := &tr.event
				e.Sent, e.Offset, e.Reverse, e.HasReverse = e.Side == Client, tr.offsets[toServer], tr.offsets[toClient], true
				tr.end()
				want := []string{c.want}
				if e.Side == Server && strings.HasPrefix(c.want, failed) {
					want = nil
				}
				if got := slices.Compact(describe(tr.rows)); !slices.Equal(got, want) {
					t.Errorf("got %q, want %q", got, want)
				}
			})
		})
	}
}

func TestAcceptedConnectionIsNoCall(t *testing.T) {
	tr := newTrace(t, Server)
	tr.request("call me back\n")
	tr.response(clientHello)
	tr.request(serverHello)
	tr.end()
	if r := tr.want("tls -> unknown")[0]; r.Side != Server || r.Peer.Port() != 0 {
		t.Errorf("got a row of a %v with the peer %v, want a server and no port", r.Side, r.Peer)
	}
}

func TestHandshakeOfTracedLibrary(t *testing.T) {
	tr := newTrace(t, Client)
	tr.request(clientHello)
	tr.response(serverHello)
	tr.event.TLS = true
	tr.request("") // the probes have found the session
	e := &tr.event
	e.TLS, e.Sent, e.Offset, e.Reverse, e.HasReverse = false, true, tr.offsets[toServer], tr.offsets[toClient], true
	tr.end()
	tr.want("tls handshake -> error closed during handshake")
}
