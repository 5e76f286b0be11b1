//go:build e2e

package builtins

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/net/ipv4"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// wantLatencies checks that each row's latency fits in the time since start.
func wantLatencies(t *testing.T, rows []row, start time.Time) {
	t.Helper()
	for _, r := range rows {
		if d, _ := r["latency"].(time.Duration); d <= 0 || d > time.Since(start) {
			t.Errorf("impossible latency in %v", r)
		}
	}
}

func TestTCPConnect(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	all, failed := s.trace("tcp-connect"), s.trace("tcp-connect", "port=80", "failed_only=true")
	start := time.Now()
	pid := s.run(activity, "connect")
	wantRows(t, all(), "local_ip local_port remote_ip remote_port error",
		"127.0.0.2 1001 127.0.0.3 80 -",
		"::1 1002 ::1 80 -",
		"127.0.0.1 1003 127.0.0.3 80 -",
		"127.0.0.2 1004 127.0.0.3 81 ECONNREFUSED",
		"::1 1005 ::1 80 ECANCELED",
		"::1 1006 ::1 1006 -",
		"::1 1007 ::1 80 ETIMEDOUT",
		"0.0.0.0 1008 192.0.2.1 82 ENETUNREACH",
		"127.0.0.1 2000 127.0.0.1 80 -",
		"127.0.0.1 - 127.0.0.1 80 EADDRNOTAVAIL")
	wantDistinct(t, all(), "pid command", fmt.Sprint(pid, " activity"))
	wantLatencies(t, slices.Concat(where(all(), "remote_port", 80), where(all(), "remote_port", 81)), start)
	wantRows(t, failed(), "error", "ECANCELED", "ETIMEDOUT", "EADDRNOTAVAIL")
}

func TestTCPConnectCountsRetransmits(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	rows := s.trace("tcp-connect")
	s.run(activity, "overflow", "recover")
	wantRows(t, where(rows(), "local_port", 1001), "error retransmits", fmt.Sprint("- ", s.readTCPCounter("RetransSegs")))
	wantRows(t, where(rows(), "retransmits", 0), "error", "-", "-")
}

func TestAcceptQueue(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	// The server is stuck before the module starts.
	server := s.runUntilStopped("overflow")
	t.Cleanup(func() { _ = server.Wait() }) // the test's context kills it
	r := startModule(t, loadModule(t, "accept-queue"), "cgroup", s.cgroupID)
	wait.Until(t, "the listener is visited", func() bool { return len(r.rows()) > 0 })
	wantDistinct(t, r.rows(), "pid command local_ip local_port queued backlog dropped", fmt.Sprint(server.Process.Pid, " activity 127.0.0.1 80 2 1 0"))
	must(t, s.net.NS.Do(func() error {
		fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		_ = unix.Connect(fd, &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}, Port: 80}) // stays in progress
		return unix.Close(fd)
	}))
	wait.Until(t, "the SYN is counted", func() bool { return len(where(r.rows(), "dropped", 1)) == 1 })
}

func TestPacketDrop(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	trace := func(port uint64) func() []row {
		return startModule(t, loadModule(t, "packet-drop", fmt.Sprint("port=", port)), "destination_port", port).stop
	}
	closed, filtered, v6 := trace(7701), trace(7702), trace(7703)
	s.run(activity, "drop")
	wantDistinct(t, closed(), "reason protocol source_ip destination_ip", "NO_SOCKET UDP 127.0.0.1 127.0.0.77")
	wantDistinct(t, filtered(), "reason", "SOCKET_FILTER")
	wantDistinct(t, v6(), "protocol source_ip destination_ip", "UDP ::1 ::1")
	for want, rows := range map[uint64][]row{3: closed(), 2: filtered(), 1: v6()} {
		var packets uint64
		for _, r := range rows {
			packets += r["packets"].(uint64)
		}
		if packets != want || !strings.Contains(fmt.Sprint(project(rows, "location")), "udp") {
			t.Errorf("got %v, want %d packets that a function of UDP has dropped", rows, want)
		}
	}
}

// readTCPCounter returns a counter of the sandbox's network namespace.
func (s *sandbox) readTCPCounter(name string) int {
	var snmp []byte
	must(s.t, s.net.NS.Do(func() (err error) {
		snmp, err = os.ReadFile("/proc/thread-self/net/snmp")
		return err
	}))
	lines := strings.Split(string(snmp), "Tcp:")
	n, err := strconv.Atoi(strings.Fields(lines[2])[slices.Index(strings.Fields(lines[1]), name)])
	must(s.t, err)
	return n
}

func TestTCPRetransmit(t *testing.T) {
	t.Parallel()
	var all, selected func() []row
	var pid, counted int
	repeatIfHidden(t, func() (complete bool) {
		s := newSandbox(t)
		all, selected = s.trace("tcp-retransmit"), s.trace("tcp-retransmit", "port=1001")
		pid = s.run(activity, "retransmit")
		rows := len(all())
		counted = s.readTCPCounter("RetransSegs")
		return rows >= counted
	})
	wantDistinct(t, all(), "state local_ip local_port remote_ip remote_port bytes",
		"ESTABLISHED ::1 80 ::1 1001 5",
		"SYN_SENT 127.0.0.2 1002 127.0.0.3 80 0",
		"SYN_RECV 127.0.0.3 80 127.0.0.2 1002 0")
	wantDistinct(t, all(), "pid command", fmt.Sprint(pid, " activity"))
	if got := len(all()); got != counted {
		t.Errorf("got %d rows, but the kernel counts %d retransmissions", got, counted)
	}
	wantDistinct(t, selected(), "state", "ESTABLISHED")
}

// serveDNS answers queries on the sandbox's port 53. shop.test has one A record, and
// alias.test leads to three addresses. slow.test loses every other query of each type,
// and lost.test all of them.
func (s *sandbox) serveDNS() {
	var slowQueries [dns.TypeAAAA + 1]atomic.Int32
	var conn net.PacketConn
	must(s.t, s.net.NS.Do(func() (err error) {
		conn, err = net.ListenPacket("udp", ":53")
		return err
	}))
	done := make(chan struct{})
	s.t.Cleanup(func() { conn.Close(); <-done })
	go func() {
		defer close(done)
		_ = dns.ActivateAndServe(nil, conn, dns.HandlerFunc(func(w dns.ResponseWriter, query *dns.Msg) {
			m, q := new(dns.Msg).SetReply(query), query.Question[0]
			m.RecursionAvailable, m.Truncated = true, q.Qtype == dns.TypeTXT
			var records []string
			switch {
			case q.Name == "lost.test.", q.Name == "slow.test." && slowQueries[q.Qtype].Add(1)%2 == 1:
				return
			case q.Name == "alias.test.":
				m.Compress = q.Qtype == dns.TypeA
				records = []string{"CNAME shop.test.", "A 10.0.0.1", "AAAA 2001:db8::1", "A 10.0.0.2"}
			case q.Name != "shop.test." && q.Name != "slow.test.":
				m.Rcode = dns.RcodeNameError
			case q.Qtype == dns.TypeA:
				records = []string{"A 127.0.0.9"}
			}
			for _, text := range records {
				record, _ := dns.NewRR(q.Name + " " + text) // they are valid
				m.Answer = append(m.Answer, record)
			}
			_ = w.WriteMsg(m)
		}))
	}()
}

const dnsColumns = "kind server name type rcode answers needs_tcp truncated"

var lookupRows = []string{
	"query 127.0.0.1 shop.test A - - false false",
	"query 127.0.0.1 shop.test AAAA - - false false",
	"response 127.0.0.1 shop.test A NOERROR 1 false false",
	"response 127.0.0.1 shop.test AAAA NOERROR 0 false false",
}

func TestDNSSnoopClients(t *testing.T) {
	needs.Programs(t, "musl-gcc")
	needs.Programs(t, "dig")
	s := newSandbox(t)
	s.serveDNS()
	must(t, compileActivity("musl-gcc", filepath.Join(s.dir, "musl")))
	rows, queries := s.trace("dns-snoop"), s.trace("dns-snoop", "responses=false")
	start := time.Now()
	glibc, musl := s.run(activity, "resolve", "shop.test."), s.run("./musl", "resolve", "shop.test.")
	s.run("dig", "@::1", "+ignore", "shop.test", "TXT", "_x._tcp.No.test", "SRV")
	wantRows(t, where(rows(), "pid", glibc), dnsColumns, lookupRows...)
	wantRows(t, where(rows(), "pid", musl), dnsColumns, lookupRows...)
	wantRows(t, where(rows(), "command", "dig"), dnsColumns,
		"query ::1 shop.test TXT - - false false",
		"response ::1 shop.test TXT NOERROR 0 true false",
		"query ::1 _x._tcp.No.test SRV - - false false",
		"response ::1 _x._tcp.No.test SRV NXDOMAIN 0 false false")
	wantLatencies(t, where(rows(), "kind", "response"), start)
	wantDistinct(t, queries(), "kind latency", "query -")
}

func TestDNSSnoopRetries(t *testing.T) {
	t.Parallel()
	s := newSandbox(t)
	s.serveDNS()
	r := startModule(t, loadModule(t, "dns-snoop"), "cgroup", s.cgroupID)
	start := time.Now()
	for _, name := range []string{"slow.test.", "lost.test.", "alias.test."} {
		_ = s.start(activity, "resolve", name).Wait() // one fails
	}
	wait.Until(t, "both questions are unanswered", func() bool { return len(where(r.rows(), "kind", "unanswered")) == 2 })
	rows := r.stop()
	const columns = "kind attempts addresses"
	slow, lost := where(where(rows, "name", "slow.test"), "type", "A"), where(where(rows, "name", "lost.test"), "type", "A")
	wantRows(t, slow, columns, "query 1 ", "retry 2 ", "response 2 127.0.0.9")
	wantRows(t, lost, columns, "query 1 ", "retry 2 ", "unanswered 2 ")
	wantDistinct(t, where(where(rows, "name", "alias.test"), "kind", "response"), "answers truncated addresses", "4 false 10.0.0.1 2001:db8::1 10.0.0.2")
	for _, lookup := range [][]row{slow, lost} {
		if len(lookup) == 3 {
			wantLatencies(t, lookup[2:], start)
			// The resolver retries after a second, and a slow machine only adds to that.
			if latency, _ := lookup[2]["latency"].(time.Duration); latency < 900*time.Millisecond {
				t.Errorf("latency = %s, which omits the wait for the retry", latency)
			}
		}
	}
}

// These clients are in this process.
func TestDNSSnoopOtherRetries(t *testing.T) {
	s := newSandbox(t)
	s.serveDNS()
	r := startModule(t, loadModule(t, "dns-snoop"), "pid", uint64(os.Getpid()))
	send := func(server net.IP, name string, id uint16) (conn *net.UDPConn) {
		must(t, s.net.NS.Do(func() (err error) {
			conn, err = net.ListenUDP("udp4", nil)
			return err
		}))
		t.Cleanup(func() { conn.Close() })
		query := new(dns.Msg).SetQuestion(name, dns.TypeA)
		query.Id = id
		data, err := query.Pack()
		must(t, err)
		_, _ = conn.WriteTo(data, &net.UDPAddr{IP: server, Port: 53}) // one has no route
		return conn
	}
	local := net.IP{127, 0, 0, 1}
	send(local, "lost.test.", 1).Close() // Go retries with another socket and ID
	send(local, "lost.test.", 2)
	send(local, "lost.test.", 3) // a lookup of its own, because the other still waits
	send(net.IP{192, 0, 2, 1}, "far.test.", 4)
	_, err := send(local, "shop.test.", 5).Read(make([]byte, 512)) // does not ask for the sender
	must(t, err)
	rows := slices.DeleteFunc(r.stop(), func(r row) bool { return r["kind"] == "unanswered" })
	wantRows(t, rows, "id kind attempts server error",
		"1 query 1 127.0.0.1 -", "2 retry 2 127.0.0.1 -", "3 query 1 127.0.0.1 -", "4 query 1 192.0.2.1 ENETUNREACH",
		"5 query 1 127.0.0.1 -", "5 response 1 127.0.0.1 -")
}

// This process is also the server, whose side of an exchange must have no rows.
func TestDNSSnoopMessages(t *testing.T) {
	s := newSandbox(t)
	s.serveDNS()
	rows := startModule(t, loadModule(t, "dns-snoop"), "pid", uint64(os.Getpid())).stop
	resolver := net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		return netns.Dial(ctx, s.net.NS, network, "127.0.0.1:53", nil)
	}}
	_, err := resolver.LookupHost(t.Context(), "shop.test.")
	must(t, err)

	var batch []ipv4.Message
	var want []string
	for question, row := range map[string]string{
		"\x00\x00\x02":                    ". NS false",
		"\x01a\x00\xff\x00":               "a 65280 false",
		"\x01a\x00":                       "a - true",
		"\x01a\x09cut":                    "a.cut - true",
		"\x01b\xc0\x0c\x00\x01":           "b - true",
		"\x04good\x04\x00bad\x00\x00\x01": "good. A true",
		strings.Repeat("\x01x", 127) + "\x00\x00\x01": strings.Repeat("x.", 126) + "x A false",
	} {
		const header = "\x12\x34\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00"
		for _, port := range []int{53, 54} {
			batch = append(batch, ipv4.Message{Buffers: [][]byte{[]byte(header + question)}, Addr: &net.UDPAddr{IP: net.IP{127, 0, 0, 2}, Port: port}})
		}
		want = append(want, "query 4660 "+row)
	}
	var conn *net.UDPConn
	must(t, s.net.NS.Do(func() (err error) {
		conn, err = net.ListenUDP("udp4", nil)
		return err
	}))
	defer conn.Close()
	_, err = ipv4.NewPacketConn(conn).WriteBatch(batch, 0)
	must(t, err)
	_, err = ipv4.NewPacketConn(conn).ReadBatch([]ipv4.Message{{Buffers: [][]byte{make([]byte, 512)}}}, unix.MSG_PEEK)
	must(t, err)

	wantRows(t, where(rows(), "server", "127.0.0.1"), dnsColumns, lookupRows...)
	wantRows(t, where(where(rows(), "server", "127.0.0.2"), "kind", "query"), "kind id name type truncated", want...)
}
