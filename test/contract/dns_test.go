//go:build e2e

package contract

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/test/kit/dnstest"
	"trivet/test/kit/peersim"
)

// qtypeA is the DNS query type for IPv4 addresses.
const qtypeA = 1

// localhostA is the example A record from the contract.
var localhostA, _ = hex.DecodeString("096c6f63616c686f737400" + "0001" + "0001" + "00000004" + "0004" + "7f000001")

// recordA returns an A record in wire format.
func recordA(name, ip string) []byte {
	return record(name, qtypeA, netip.MustParseAddr(ip).AsSlice())
}

// record returns a resource record in wire format (RFC 1035, section 4.1.3).
func record(name string, qtype uint16, data []byte) []byte {
	b := binary.BigEndian.AppendUint16(wireName(name), qtype)
	b = append(b, 0, 1, 0, 0, 0, 4)
	return append(binary.BigEndian.AppendUint16(b, uint16(len(data))), data...)
}

func wireName(name string) []byte {
	var b []byte
	for label := range strings.SplitSeq(strings.TrimSuffix(name, "."), ".") {
		b = append(append(b, byte(len(label))), label...)
	}
	return append(b, 0)
}

// externalName exists only on the upstream name server.
const externalName = "far.example."

var externalZone = dnstest.Zone{
	externalName:              {"AAAA 2001:db8::1", "MX 10 mail.example.", "NS ns.example.", "SRV 1 2 80 web.example.", "TXT text"},
	"alias.example.":          {"CNAME " + externalName},
	"1.2.0.192.in-addr.arpa.": {"PTR " + externalName},
}

// externalRecords lists the expected answer for each query type.
var externalRecords = []struct {
	qtype uint16
	name  string
	data  []byte
}{
	{2, externalName, wireName("ns.example.")},
	{5, "alias.example.", wireName(externalName)},
	{12, "1.2.0.192.in-addr.arpa.", wireName(externalName)},
	{15, externalName, append([]byte{0, 10}, wireName("mail.example.")...)},
	{16, externalName, []byte("\x04text")},
	{28, externalName, netip.MustParseAddr("2001:db8::1").AsSlice()},
	{33, externalName, append([]byte{0, 1, 0, 2, 0, 80}, wireName("web.example.")...)},
}

// withDNSAnswer makes a legacy agent return answer for every query.
func withDNSAnswer(answer *manager.DNSResponse) func(*peersim.LegacyAgentConfig) {
	return func(c *peersim.LegacyAgentConfig) {
		c.Resolve = func(*manager.DNSRequest) *manager.DNSResponse { return answer }
	}
}

// waitDNSReady waits until the manager forwards DNS queries to a.
func (f *fixture) waitDNSReady(a *peersim.LegacyAgent) {
	f.Helper()
	f.await(a.EventLog, 0, peersim.Is(peersim.Ready))
	// peersim does not report when its DNS stream is registered, so probe until a
	// query arrives.
	probe := f.clientAs(f.user("probe"))
	sess := f.arriveAs(probe, f.user("probe"))
	for a.Count(peersim.Resolved) == 0 {
		_, err := probe.LookupDNS(f.ctx, &manager.DNSRequest{Session: sess, Name: "probe.invalid.", Type: qtypeA})
		f.must(err)
	}
	_, err := probe.Depart(f.ctx, sess)
	f.must(err)
}

// lookup sends an A query for name.
func (f *fixture) lookup(sess *manager.SessionInfo, name string) *manager.DNSResponse {
	f.Helper()
	got, err := f.client.LookupDNS(f.ctx, &manager.DNSRequest{Session: sess, Name: name, Type: qtypeA})
	f.must(err)
	return got
}

var dnsCases = []testCase{
	{"LookupDNS with an unknown session", func(f *fixture) {
		_, err := f.client.LookupDNS(f.ctx, &manager.DNSRequest{Session: sessionWithID("none"), Name: "localhost.", Type: qtypeA})
		f.wantStatus(err, codes.NotFound, `Client session "none" not found`)
	}},
	{"manager resolves workload names when there is no agent", func(f *fixture) {
		sess := f.arrive()
		for _, name := range []string{"db.", "db." + f.ns + ".", "db." + f.ns + ".svc.cluster.local."} {
			if got := f.lookup(sess, name); got.GetRCode() != 0 || !bytes.Equal(got.GetRrs(), recordA(name, podIP("db", 0))) {
				f.Errorf("LookupDNS(%s): unexpected rcode %d, records %x", name, got.GetRCode(), got.GetRrs())
			}
		}
	}},
	{"nonexistent name", func(f *fixture) {
		if got := f.lookup(f.arrive(), "none."); got.GetRCode() != 3 || len(got.GetRrs()) != 0 {
			f.Errorf("LookupDNS(): unexpected rcode %d, records %x", got.GetRCode(), got.GetRrs())
		}
	}},
	{"no record of the requested type", func(f *fixture) {
		got, err := f.client.LookupDNS(f.ctx, &manager.DNSRequest{Session: f.arrive(), Name: "db.", Type: 28})
		f.must(err)
		if got.GetRCode() != 0 || len(got.GetRrs()) != 0 {
			f.Errorf("LookupDNS(): unexpected rcode %d, records %x", got.GetRCode(), got.GetRrs())
		}
	}},
	{"legacy agent in the client's namespace answers", func(f *fixture) {
		answer := &manager.DNSResponse{Rrs: localhostA}
		a := f.startLegacyAgent("web", 0, withDNSAnswer(answer))
		f.waitDNSReady(a)
		sess := f.arrive()
		wantEqual(f, answer, f.lookup(sess, "db."))
		e, _ := f.await(a.EventLog, 0, peersim.About(peersim.Resolved, "db."))
		if e.Err != nil {
			f.Error(e.Err)
		}
	}},
	{"agent of an intercepted workload is preferred", func(f *fixture) {
		web := f.startLegacyAgent("web", 0, withDNSAnswer(&manager.DNSResponse{RCode: 3}))
		db := f.startLegacyAgent("db", 0, withDNSAnswer(&manager.DNSResponse{Rrs: localhostA}))
		f.waitDNSReady(web)
		f.waitDNSReady(db)
		sess := f.arrive()
		f.create(sess, f.spec("one", "db"))
		for range 4 {
			if got := f.lookup(sess, "name."); got.GetRCode() != 0 {
				f.Fatalf("rcode = %d, want 0 from the intercepted workload's agent", got.GetRCode())
			}
		}
	}},
	{"lowest rcode wins", func(f *fixture) {
		a := f.startLegacyAgent("web", 0, withDNSAnswer(&manager.DNSResponse{RCode: 3}))
		b := f.startLegacyAgent("web", 1, withDNSAnswer(&manager.DNSResponse{Rrs: localhostA}))
		f.waitDNSReady(a)
		f.waitDNSReady(b)
		sess := f.arrive()
		for range 4 {
			if got := f.lookup(sess, "name."); got.GetRCode() != 0 || !bytes.Equal(got.GetRrs(), localhostA) {
				f.Fatalf("LookupDNS(): unexpected rcode %d, records %x", got.GetRCode(), got.GetRrs())
			}
		}
	}},
	{"at most two agents are queried", func(f *fixture) {
		var agents []*peersim.LegacyAgent
		for n := range 3 {
			agents = append(agents, f.startLegacyAgent("web", n, withDNSAnswer(&manager.DNSResponse{Rrs: localhostA})))
		}
		for _, a := range agents {
			f.waitDNSReady(a)
		}
		f.lookup(f.arrive(), "once.")
		queried := 0
		for _, a := range agents {
			if slices.ContainsFunc(a.Since(0), peersim.About(peersim.Resolved, "once.")) {
				queried++
			}
		}
		if queried > 2 {
			f.Errorf("queried %d agents, want at most 2", queried)
		}
	}},
	{"NXDOMAIN from an agent is final", func(f *fixture) {
		f.waitDNSReady(f.startLegacyAgent("web", 0, withDNSAnswer(&manager.DNSResponse{RCode: 3})))
		if got := f.lookup(f.arrive(), "db."); got.GetRCode() != 3 || len(got.GetRrs()) != 0 {
			f.Errorf("LookupDNS(): unexpected rcode %d, records %x", got.GetRCode(), got.GetRrs())
		}
	}},
	{"concurrent identical queries are all answered", func(f *fixture) {
		f.waitDNSReady(f.startLegacyAgent("web", 0, withDNSAnswer(&manager.DNSResponse{Rrs: localhostA})))
		sess := f.arrive()
		var wg sync.WaitGroup
		for range 16 {
			wg.Go(func() {
				got, err := f.client.LookupDNS(f.ctx, &manager.DNSRequest{Session: sess, Name: "same.", Type: qtypeA})
				if err != nil || !bytes.Equal(got.GetRrs(), localhostA) {
					f.Errorf("unexpected response %v, error %v", got, err)
				}
			})
		}
		wg.Wait()
	}},
	{"manager resolves after an agent times out", func(f *fixture) {
		ctx := f.ctx
		agent := f.arriveAgent(f.legacyAgent("web", 0))
		stream, err := f.node.WatchLookupDNS(ctx, agent)
		f.must(err)
		_, err = stream.Header()
		f.must(err)
		sess := f.arrive()
		if got := f.lookup(sess, "db."); !bytes.Equal(got.GetRrs(), recordA("db.", podIP("db", 0))) {
			f.Errorf("LookupDNS(): unexpected rcode %d, records %x", got.GetRCode(), got.GetRrs())
		}
		q := recv(f, stream)
		if q.GetName() != "db." || q.GetType() != qtypeA || q.GetSession().GetSessionId() != sess.GetSessionId() {
			f.Errorf("agent received unexpected query %v", q)
		}
		// A late response is not an error.
		_, err = f.node.AgentLookupDNSResponse(ctx, &manager.DNSAgentResponse{Session: agent, Request: q})
		f.must(err)
	}},
	{"reverse lookup", func(f *fixture) {
		got, err := f.client.LookupDNS(f.ctx, &manager.DNSRequest{Session: f.arrive(), Name: "1.0.0.127.in-addr.arpa.", Type: 12})
		f.must(err)
		if got.GetRCode() != 0 || !bytes.Contains(got.GetRrs(), []byte("\tlocalhost\x00")) {
			f.Errorf("LookupDNS() = rcode %d, %q; want localhost", got.GetRCode(), got.GetRrs())
		}
	}},
	{"supported query types", func(f *fixture) {
		sess := f.arrive()
		for _, r := range externalRecords {
			got, err := f.client.LookupDNS(f.ctx, &manager.DNSRequest{Session: sess, Name: r.name, Type: uint32(r.qtype)})
			f.must(err)
			if want := record(r.name, r.qtype, r.data); got.GetRCode() != 0 || !bytes.Equal(got.GetRrs(), want) {
				f.Errorf("type %d: code %d\n got %x\nwant %x", r.qtype, got.GetRCode(), got.GetRrs(), want)
			}
		}
	}},
	{"unsupported query type", func(f *fixture) {
		sess, err := f.client.ArriveAsClient(f.ctx, f.legacyClientInfo())
		f.must(err)
		_, err = f.client.LookupDNS(f.ctx, &manager.DNSRequest{Session: sess, Name: "localhost.", Type: 257})
		f.wantCode(err, codes.Unimplemented)
	}},
	{"WatchLookupDNS with an unknown session", func(f *fixture) {
		stream, err := f.node.WatchLookupDNS(f.ctx, sessionWithID("agent:none"))
		f.wantStatus(firstRecvErr(f, stream, err), codes.NotFound, `Agent session "agent:none" not found`)
	}},
	{"WatchLookupDNS ends with OK when the session does", func(f *fixture) {
		agent := f.arriveAgent(f.legacyAgent("web", 0))
		stream, err := f.node.WatchLookupDNS(f.ctx, agent)
		f.must(err)
		_, err = stream.Header()
		f.must(err)
		_, err = f.node.Depart(f.ctx, agent)
		f.must(err)
		wantStreamEnd(f, stream, codes.OK)
	}},
	{"Lookup with an unknown session", func(f *fixture) {
		_, err := f.client.Lookup(f.ctx, &manager.LookupRequest{Session: sessionWithID("none"), Name: "localhost."})
		f.wantStatus(err, codes.NotFound, `Client session "none" not found`)
	}},
	{"Lookup requires a name that ends with a dot", func(f *fixture) {
		sess := f.arrive()
		for _, name := range []string{"", ".", "localhost"} {
			_, err := f.client.Lookup(f.ctx, &manager.LookupRequest{Session: sess, Name: name})
			f.wantStatus(err, codes.InvalidArgument, "empty name")
		}
	}},
	{"Lookup returns addresses", func(f *fixture) {
		sess := f.arrive()
		got, err := f.client.Lookup(f.ctx, &manager.LookupRequest{Session: sess, Name: "db."})
		f.must(err)
		ip := netip.MustParseAddr(podIP("db", 0)).AsSlice()
		if len(got.GetIps()) != 1 || !bytes.Equal(got.GetIps()[0], ip) {
			f.Errorf("Lookup(db.) = %x, want %x", got.GetIps(), ip)
		}
		got, err = f.client.Lookup(f.ctx, &manager.LookupRequest{Session: sess, Name: "none."})
		f.must(err)
		if len(got.GetIps()) != 0 {
			f.Errorf("Lookup(none.) = %x, want no addresses", got.GetIps())
		}
	}},
}

func (f *fixture) legacyClientInfo() *manager.ClientInfo {
	info := f.clientInfo(f.user("alice"))
	info.Version = "2.20.2"
	return info
}

var uninstallCases = []testCase{
	{"unknown client", func(f *fixture) {
		_, err := f.client.UninstallAgents(f.ctx, &manager.UninstallAgentsRequest{SessionInfo: sessionWithID("none")})
		f.wantStatus(err, codes.NotFound, `Client session "none" not found`)
	}},
	{"unknown workload fails before any agent is removed", func(f *fixture) {
		agent := f.arriveAgent(f.modernAgent("web", 0))
		_, err := f.client.UninstallAgents(f.ctx, &manager.UninstallAgentsRequest{SessionInfo: f.arrive(), Agents: []string{"web", "none"}})
		f.wantStatus(err, codes.NotFound, "Workload none.%s not found", f.ns)
		_, err = f.node.Remain(f.ctx, &manager.RemainRequest{Session: agent})
		f.must(err)
	}},
	{"unassigns the agents of named or all workloads", func(f *fixture) {
		sess := f.arrive()
		for _, name := range []string{"db", "web"} {
			f.arriveAgent(f.modernAgent(name, 0))
			if name == "web" {
				f.arriveAgent(f.modernAgent(name, 1))
				f.arriveAgent(f.modernAgent(name, 2))
			}
			_, err := f.client.EnsureAgent(f.ctx, &manager.EnsureAgentRequest{Session: sess, Name: name})
			f.must(err)
		}
		f.suite.desired.await(f, f.ns, "db web")
		_, err := f.client.UninstallAgents(f.ctx, &manager.UninstallAgentsRequest{SessionInfo: sess, Agents: []string{"web"}})
		f.must(err)
		f.suite.desired.await(f, f.ns, "db")
		_, err = f.client.UninstallAgents(f.ctx, &manager.UninstallAgentsRequest{SessionInfo: sess})
		f.must(err)
		f.suite.desired.await(f, f.ns, "")
	}},
	{"only an operator can remove agents that serve another user", func(f *fixture) {
		p := f.newPair(f.modernAgent("db", 0))
		_, err := f.client.EnsureAgent(f.ctx, &manager.EnsureAgentRequest{Session: p.sess, Name: "db"})
		f.must(err)
		f.create(p.sess, f.spec("one", "db"))
		bob, op := f.clientAs(f.user("bob")), f.operator()
		_, err = bob.UninstallAgents(f.ctx, &manager.UninstallAgentsRequest{SessionInfo: f.arriveAs(bob, f.user("bob"))})
		f.wantStatus(err, codes.FailedPrecondition, "the agents of workload db.%s serve an intercept of client %q", f.ns, f.user("alice"))
		f.suite.desired.await(f, f.ns, "db")
		_, err = op.UninstallAgents(f.ctx, &manager.UninstallAgentsRequest{SessionInfo: f.arriveAs(op, f.user("operator"))})
		f.must(err)
		f.suite.desired.await(f, f.ns, "")
	}},
	{"sidecar agents cannot be uninstalled", func(f *fixture) {
		info := f.modernAgent(sidecarWorkload, 0)
		m := managersvc.NewManagerClient(f.suite.conn(f, f.server, pki.RoleAgent,
			strings.Join([]string{f.ns, "deployment", sidecarWorkload, info.GetPodUid()}, "/")))
		agent, err := m.ArriveAsAgent(f.ctx, info)
		f.must(err)
		_, err = f.client.UninstallAgents(f.ctx, &manager.UninstallAgentsRequest{SessionInfo: f.arrive(), Agents: []string{sidecarWorkload}})
		f.wantStatus(err, codes.FailedPrecondition, "the agents of workload sidecar.%s are not run by a node", f.ns)
		_, err = m.Remain(f.ctx, &manager.RemainRequest{Session: agent})
		f.must(err)
	}},
}
