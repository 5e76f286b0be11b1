//go:build linux

package requests

import (
	"crypto/tls"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"
	"golang.org/x/net/http2"
)

// resolve adds an answer that leads from name, through a CNAME, to addr.
func (tr *trace) resolve(name string, addr netip.Addr) {
	question, target := dnsmessage.MustNewName(name+"."), dnsmessage.MustNewName("edge.cdn.example.")
	m := dnsmessage.Message{
		Header:    dnsmessage.Header{Response: true},
		Questions: []dnsmessage.Question{{Name: question, Type: dnsmessage.TypeA, Class: dnsmessage.ClassINET}},
		Answers: []dnsmessage.Resource{
			{Header: dnsmessage.ResourceHeader{Name: question}, Body: &dnsmessage.CNAMEResource{CNAME: target}},
			{Header: dnsmessage.ResourceHeader{Name: target}, Body: &dnsmessage.AResource{A: addr.As4()}},
		},
	}
	data, err := m.Pack()
	if err != nil {
		tr.t.Fatal(err)
	}
	tr.event.Sent, tr.event.Data, tr.event.Size = false, data, len(data)
	tr.add(Datagram)
}

// helloFor returns the ClientHello of crypto/tls.
func helloFor(name string) string {
	client, server := net.Pipe()
	var wg sync.WaitGroup
	defer wg.Wait() // other tests count the allocations of the whole process
	defer server.Close()
	wg.Go(func() { _ = tls.Client(client, &tls.Config{ServerName: name}).Handshake() })
	b := make([]byte, 1<<14)
	n, _ := server.Read(b)
	return string(b[:n])
}

func TestPeerHost(t *testing.T) {
	type step = func(*trace)
	resolve := func(name string) step { return func(tr *trace) { tr.resolve(name, testPeer.Addr()) } }
	send := func(data string) step { return func(tr *trace) { tr.request(data) } }
	head := func(fields string) string { return "GET / HTTP/1.1\r\n" + fields + "\r\n\r\n" }
	serve := func(data string) step {
		return func(tr *trace) {
			tr.event.Side = Server
			tr.request(data)
			tr.add(Close)
			if len(tr.rows) > 0 && tr.rows[0].PeerHost != "" {
				tr.t.Errorf("a server names its peer %q", tr.rows[0].PeerHost)
			}
			tr.wait(time.Minute)
			tr.event.Side, tr.offsets, tr.rows = Client, [2]uint64{}, nil
		}
	}
	h2 := func(fields ...string) step {
		return send(http2.ClientPreface + newHTTP2Peer().headers(1, true, append(fields, ":method=GET", ":path=/")...))
	}
	redis := send(resp("GET", "a"))
	refused := func(tr *trace) { tr.add(ConnectStarted); tr.event.Errno = syscall.ECONNREFUSED; tr.add(ConnectFailed) }
	tunnel := func(tr *trace) {
		tr.request("CONNECT a.example:80 HTTP/1.1\r\nHost: a.example:80\r\n\r\n")
		tr.response("HTTP/1.1 200 OK\r\n\r\n")
		tr.request(helloFor("a.example"))
		tr.response(serverHello)
		tr.event.TLS, tr.offsets = true, [2]uint64{}
		tr.request(head("Host: a.example"))
	}
	for name, tc := range map[string]struct {
		want  string
		steps []step
	}{
		"Host":                {"a.example", []step{send(head("Host: A.Example.:80"))}},
		"authority":           {"a.example", []step{h2(":authority=a.example")}},
		"server name":         {"a.example", []step{send(helloFor("a.example"))}},
		"address":             {"", []step{send(head("Host: 10.0.0.2"))}},
		"IPv6 address":        {"", []step{send(head("Host: [fd00::a]:80"))}},
		"not a name":          {"", []step{send(head("Host: secret@a.example"))}},
		"other port":          {"", []step{send(head("Host: a.example:8080"))}},
		"database":            {"db.example", []step{resolve("db.example"), redis}},
		"failed connect":      {"db.example", []step{resolve("db.example"), refused}},
		"unknown protocol":    {"db.example", []step{resolve("db.example"), send("EHLO there\r\n")}},
		"other container":     {"", []step{resolve("db.example"), func(tr *trace) { tr.event.Cgroup++ }, redis}},
		"search domain":       {"api.shop.svc", []step{resolve("api.shop.svc"), resolve("apis.shop.svc"), send(head("Host: api"))}},
		"shared address":      {"a.example", []step{resolve("a.example"), resolve("b.example"), send(helloFor("a.example"))}},
		"ambiguous address":   {"", []step{resolve("a.example"), resolve("b.example"), redis}},
		"reused address":      {"db-1", []step{resolve("db-0"), func(tr *trace) { tr.wait(2 * aliasTime) }, resolve("db-1"), redis}},
		"proxy":               {"", []step{send("GET http://a.example/ HTTP/1.1\r\nHost: a.example\r\n\r\n")}},
		"tunnel":              {"", []step{tunnel}},
		"resolved proxy":      {"proxy.example", []step{resolve("proxy.example"), tunnel}},
		"forwarded":           {"", []step{send(head("Host: a.example\r\nX-Forwarded-For: 10.0.0.1"))}},
		"forwarded in HTTP/2": {"", []step{h2(":authority=a.example", "via=2 edge")}},
		"passed on":           {"", []step{serve(head("Host: a.example:8443")), send(head("Host: a.example"))}},
		"passed through":      {"", []step{serve(helloFor("a.example")), send(helloFor("a.example"))}},
		"resolved upstream":   {"app.shop", []step{resolve("app.shop"), send(head("Host: a.example"))}},
	} {
		t.Run(name, func(t *testing.T) {
			tr := newTrace(t, Client)
			for _, step := range tc.steps {
				step(tr)
			}
			tr.end()
			if len(tr.rows) == 0 {
				t.Fatal("no rows")
			}
			for _, r := range tr.rows {
				if r.PeerHost != tc.want {
					t.Errorf("%q has the host %q, want %q", describe([]Request{r}), r.PeerHost, tc.want)
				}
			}
		})
	}
}

func TestEachRequestHasItsHost(t *testing.T) {
	tr := newTrace(t, Client)
	for _, host := range []string{"a.example", "b.example", "b.example", "a.example"} {
		tr.request("GET / HTTP/1.1\r\nHost: " + host + "\r\n\r\n")
		tr.response(reply("200"))
		if got := tr.want("http GET / -> ok 200")[0].PeerHost; got != host {
			t.Errorf("got the host %q, want %q", got, host)
		}
	}
}

func TestEncryptedHostsDoNotShareARow(t *testing.T) {
	tr := newTrace(t, Client)
	for _, host := range []string{"a.example", "b.example"} {
		tr.offsets = [2]uint64{}
		tr.request(helloFor(host))
		tr.response(serverHello)
		tr.request(finishedAndData)
		tr.add(Close)
	}
	tr.end()
	if len(tr.rows) != 2 || tr.rows[0].PeerHost == tr.rows[1].PeerHost {
		t.Errorf("got %+v, want one row for each host", tr.rows)
	}
}

func TestHostsAreLimited(t *testing.T) {
	tr := newTrace(t, Client)
	for i := range maxHosts + 10 {
		tr.resolve("a.example", netip.AddrFrom4([4]byte{10, 1, byte(i >> 8), byte(i)}))
		tr.resolve(fmt.Sprint("name", i), testPeer.Addr())
	}
	aliases := tr.tracker.aliases
	if n := len(aliases[addressKey{tr.event.Cgroup, testPeer.Addr()}]); len(aliases) > maxHosts || n > maxAliases {
		t.Errorf("the Tracker holds %d addresses, and %d names for one", len(aliases), n)
	}
}
