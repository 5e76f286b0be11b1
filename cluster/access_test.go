//go:build e2e

package cluster_test

import (
	"context"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/miekg/dns"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	authenticationv1 "k8s.io/api/authentication/v1"

	"trivet/cluster"
	"trivet/cluster/auth/grants"
	"trivet/internal/auth/pki"
	"trivet/internal/config/settings"
	"trivet/internal/errs"
	"trivet/internal/kube/kubeapi"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	nodev1 "trivet/proto/trivet/node/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
	"trivet/tunnel/upstream"
)

// clusterDNS knows the Service default/echo.
type clusterDNS struct{}

func (clusterDNS) Lookup(_ context.Context, name string, qtype uint16) ([]dns.RR, error) {
	switch {
	case qtype == dns.TypeA && strings.EqualFold(name, "echo.default.svc.cluster.local."):
		return []dns.RR{&dns.A{Hdr: dns.RR_Header{Rrtype: qtype}, A: net.IP{10, 96, 0, 5}}}, nil
	case qtype == dns.TypePTR:
		return []dns.RR{&dns.PTR{Hdr: dns.RR_Header{Rrtype: qtype}, Ptr: "echo.default.svc.cluster.local."}}, nil
	}
	return nil, nil
}

func denyByDefault(c *cluster.Config) { c.AllowWithoutPolicies, c.DNS = false, clusterDNS{} }

// grant lets a client steal and connect in a namespace, by a policy with its name.
func (f *fixture) grant(client, namespace string) {
	must(f.t, errOf(operators(f.Cluster)[0].PutPolicy(f.ctx, &operatorv1.PutPolicyRequest{Policy: &operatorv1.Policy{
		Name: client, Identities: []string{"spiffe://test/client/" + client}, Namespaces: []string{namespace}, AllowSteal: true, AllowConnect: true,
	}})))
}

func (f *fixture) interceptAs(m managersvc.ManagerClient) *manager.SessionInfo {
	sess := f.arriveClient(m, "alice")
	must(f.t, errOf(m.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec("web")})))
	return sess
}

func (f *fixture) awaitAudit(action, subject, reason string) {
	f.t.Helper()
	wait.Until(f.t, action+" is audited", func() bool {
		for _, e := range f.Audit() {
			if e.Action == action && e.Subject == subject && e.Reason == reason {
				return true
			}
		}
		return false
	})
}

func (f *fixture) openTunnel(m managersvc.ManagerClient, sess *manager.SessionInfo, to, peer string) managersvc.Manager_TunnelClient {
	id, err := tunnel.NewConnID(tunnel.TCP, addrPort("10.0.0.9:40000"), addrPort(to))
	must(f.t, err)
	s, err := m.Tunnel(f.ctx)
	must(f.t, err)
	must(f.t, errOf(upstream.Open(f.ctx, s, upstream.StreamInfo{ConnID: id, SessionID: sess.GetSessionId(), DialTimeout: time.Minute}, peer)))
	return s
}

// connect joins two sessions by a tunnel and returns the end of the first.
func (f *fixture) connect(from, to managersvc.ManagerClient, fromSess, toSess *manager.SessionInfo, addr, peer string) managersvc.Manager_TunnelClient {
	dials, err := to.WatchDial(f.ctx, toSess)
	must(f.t, err)
	must(f.t, errOf(dials.Header()))
	wait.Until(f.t, "the dial stream is known", func() bool { return f.Servers[0].Server.AcceptsDials(toSess.GetSessionId()) })
	s := f.openTunnel(from, fromSess, addr, peer)
	receive(f.t, dials, nil)
	must(f.t, f.openTunnel(to, toSess, addr, "").Send(&manager.TunnelMessage{Payload: []byte{byte(upstream.CodeDialOK)}}))
	f.expectFrame(s, upstream.CodeDialOK, "")
	return s
}

func finalError[M any](stream receiver[M]) error {
	for {
		if _, err := stream.Recv(); err != nil {
			return err
		}
	}
}

func TestPolicyChangeEndsAccess(t *testing.T) {
	f := newFixture(t, 3, denyByDefault)
	f.grant("alice", "default")
	alice, node := f.manager(0, pki.RoleClient, "alice"), f.manager(1, pki.RoleNode, "node-1")
	agent := f.arriveAgent(node)
	sess := f.interceptAs(alice)
	agents, err := alice.WatchAgents(f.ctx, sess)
	receive(t, agents, err)
	info := clientInfo("alice")
	info.Namespace = ""
	unscoped, err := alice.ArriveAsClient(f.ctx, info)
	must(t, err)
	workloads, err := alice.WatchWorkloads(f.ctx, &manager.WorkloadEventsRequest{SessionInfo: unscoped})
	receive(t, workloads, err)
	outbound := f.connect(alice, node, sess, agent, "10.0.0.5:8080", "")
	inbound := f.connect(node, alice, agent, sess, "127.0.0.1:9090", sess.GetSessionId())
	f.awaitAudit("workload.connect", "default/echo", "")

	f.grant("alice", "team-a")
	for name, err := range map[string]error{
		"agents": finalError(agents), "workloads": finalError(workloads), "outbound": finalError(outbound), "inbound": finalError(inbound),
	} {
		if errs.Reason(err) != grants.ReasonNoPolicy {
			t.Errorf("%s ended with %v, want %s", name, err, grants.ReasonNoPolicy)
		}
	}
	f.awaitAudit("intercept.revoke", sess.GetSessionId()[:8]+":web", "")
	got, err := alice.GetIntercept(f.ctx, &manager.GetInterceptRequest{Session: sess, Name: "web"})
	if got.GetDisposition() != manager.InterceptDispositionType_BAD_ARGS || !strings.Contains(got.GetMessage(), "trivet admin policy set") {
		t.Errorf("GetIntercept() = %v, %v; want a revoked intercept", got, err)
	}
	f.expectFrame(f.openTunnel(alice, sess, "10.0.0.5:81", ""), upstream.CodeDialReject, "")
	f.awaitAudit("workload.connect", "10.0.0.5", "OUTBOUND_NOT_ALLOWED")
	f.CheckDigests()
}

func TestReusedNameKeepsNoConnection(t *testing.T) {
	f := newFixture(t, 1, denyByDefault)
	policy := &operatorv1.Policy{Name: "alice", Identities: []string{"spiffe://test/client/alice"}, AllowSteal: true, AllowCopy: true}
	must(t, errOf(operators(f.Cluster)[0].PutPolicy(f.ctx, &operatorv1.PutPolicyRequest{Policy: policy})))
	alice, node := f.manager(0, pki.RoleClient, "alice"), f.manager(0, pki.RoleNode, "node-1")
	agent := f.arriveAgent(node)
	sess := f.interceptAs(alice)
	inbound := f.connect(node, alice, agent, sess, "127.0.0.1:9090", sess.GetSessionId())

	must(t, errOf(alice.RemoveIntercept(f.ctx, &manager.RemoveInterceptRequest2{Session: sess, Name: "web"})))
	wiretap := spec("web")
	wiretap.Wiretap = true
	must(t, errOf(alice.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: wiretap})))
	policy.AllowSteal = false
	must(t, errOf(operators(f.Cluster)[0].PutPolicy(f.ctx, &operatorv1.PutPolicyRequest{Policy: policy})))
	if err := finalError(inbound); errs.Code(err) != codes.PermissionDenied {
		t.Errorf("the stolen connection ended with %v, want a denial", err)
	}
}

func TestLookupsNeedAGrant(t *testing.T) {
	f := newFixture(t, 1, denyByDefault)
	f.grant("alice", "default")
	f.grant("mallory", "team-a")
	for user, want := range map[string]int32{"alice": dns.RcodeSuccess, "mallory": dns.RcodeNameError} {
		m := f.manager(0, pki.RoleClient, user)
		sess := f.arriveClient(m, user)
		for name, qtype := range map[string]uint16{"echo.": dns.TypeA, "echo.DEFAULT.Svc.cluster.local.": dns.TypeA, "5.0.96.10.in-addr.arpa.": dns.TypePTR} {
			if got, err := m.LookupDNS(f.ctx, &manager.DNSRequest{Session: sess, Name: name, Type: uint32(qtype)}); err != nil || got.GetRCode() != want {
				t.Errorf("LookupDNS(%s) as %s = %v, %v; want code %d", name, user, got, err, want)
			}
		}
	}
}

func TestNodeScope(t *testing.T) {
	f := newFixture(t, 1)
	set := func(req *operatorv1.SetIdentityRequest) error {
		req.Uri = "spiffe://test/node/node-2"
		return errOf(operators(f.Cluster)[0].SetIdentity(f.ctx, req))
	}
	wantPods := func(want ...string) {
		t.Helper()
		var got []string
		for w := range f.Servers[0].Server.Root().Workloads {
			for _, p := range w.GetPods() {
				got = append(got, p.GetName())
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("pods = %v, want %v", got, want)
		}
	}
	wantCode(t, "bad subnet", set(&operatorv1.SetIdentityRequest{Scope: &operatorv1.NodeScope{Subnets: []string{"10.2.0.0"}}}),
		codes.InvalidArgument, `subnet "10.2.0.0" is not in CIDR notation, such as 10.1.0.0/16`)
	must(t, set(&operatorv1.SetIdentityRequest{Scope: &operatorv1.NodeScope{Namespaces: []string{"team-*"}, Subnets: []string{"10.2.0.0/24", "fd02::/64"}}}))
	report := hello("node-2", nil)
	report.Workloads = &nodev1.Workloads{Workloads: []*nodev1.Workload{
		{Namespace: "default", Name: "echo", Pods: []*nodev1.Pod{{Name: "intruder", Uid: "1", Ip: "10.2.0.1"}}},
		{Namespace: "team-a", Name: "echo", Pods: []*nodev1.Pod{
			{Name: "spoofed", Uid: "2", Ip: "::ffff:10.0.0.5"},
			{Name: "v4", Uid: "3", Ip: "10.2.0.3", HostNetwork: true},
			{Name: "v6", Uid: "4", Ip: "fd02::4"},
		}},
	}}
	stream, _, err := f.sync(f.Servers[0], "node-2", report)
	must(t, err)
	wantPods("echo-0", "v4", "v6")

	node, info := f.manager(0, pki.RoleNode, "node-2"), f.agentInfo()
	info.Namespace, info.PodName, info.PodUid = "team-a", "v4", "3"
	if _, err := node.ArriveAsAgent(f.ctx, info); !errtest.Is(err, "PERMISSION_DENIED: may not host") {
		t.Errorf("ArriveAsAgent() at a foreign address = %v, want %s", err, "PERMISSION_DENIED: may not host")
	}
	info.PodIp = "10.2.0.3"
	agent, err := node.ArriveAsAgent(f.ctx, info)
	must(t, err)

	// A pod on the host network does not open the ports of its node.
	alice := f.manager(0, pki.RoleClient, "alice")
	f.openTunnel(alice, f.arriveClient(alice, "alice"), "10.2.0.3:22", "")
	f.awaitAudit("workload.connect", "10.2.0.3", "OUTBOUND_NOT_ALLOWED")

	must(t, set(&operatorv1.SetIdentityRequest{Scope: &operatorv1.NodeScope{Subnets: []string{"10.2.0.0/24"}}}))
	wantPods("echo-0", "v4")
	if err := finalError(stream); errs.Reason(err) != grants.ReasonChanged {
		t.Errorf("Sync ended with %v, want %s", err, grants.ReasonChanged)
	}
	must(t, set(&operatorv1.SetIdentityRequest{Denied: true}))
	wantPods("echo-0")
	if _, ok := f.Servers[0].Server.Root().Session(agent.GetSessionId()); ok {
		t.Error("the agent of a denied node remains")
	}
}

func TestKubernetesLoginExpires(t *testing.T) {
	f := newFixture(t, 1)
	login := func(ttl time.Duration) *grpc.ClientConn {
		user := kubeapi.NewUser(authenticationv1.UserInfo{Username: "alice", Groups: []string{strings.Repeat("g", pki.MaxAttributesLen-100)}})
		id := pki.ID{Cluster: "test", Role: pki.RoleClient, Name: pki.KubernetesName("alice")}
		creds, err := f.CA.Issue(pki.Template{ID: id, TTL: ttl, Attributes: string(user)}, time.Now())
		must(t, err)
		return f.ConnWith(f.Servers[0], pki.NewSource(creds))
	}
	conn := login(time.Hour)
	if _, err := operatorsvc.NewEnrollmentClient(conn).Renew(f.ctx, &operatorv1.RenewRequest{}); !errtest.Is(err, "PERMISSION_DENIED: cannot be renewed") {
		t.Errorf("Renew() = %v, want PERMISSION_DENIED: cannot be renewed", err)
	}
	sess := f.arriveClient(managersvc.NewManagerClient(conn), "alice")
	watch, err := managersvc.NewManagerClient(login(4*time.Second)).WatchIntercepts(f.ctx, sess)
	receive(t, watch, err)
	if err := finalError(watch); errs.Code(err) != codes.Unavailable {
		t.Errorf("watch of an expired login ended with %v, want Unavailable", err)
	}
}

func TestNetworkChangeEndsTunnels(t *testing.T) {
	for name, tt := range map[string]struct{ to, config string }{
		"no outbound":    {"10.0.0.5:8080", "noOutbound: true"},
		"removed subnet": {"169.254.169.254:80", "alsoProxy: [169.254.1.0/24]"},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, 1)
			configure := func(config string) {
				must(t, errOf(operators(f.Cluster)[0].PutConfig(f.ctx, &operatorv1.PutConfigRequest{Key: settings.KeyClusterInfo, Value: []byte(config)})))
			}
			configure("alsoProxy: [169.254.0.0/16]")
			alice, node := f.manager(0, pki.RoleClient, "alice"), f.manager(0, pki.RoleNode, "node-1")
			agent := f.arriveAgent(node)
			outbound := f.connect(alice, node, f.interceptAs(alice), agent, tt.to, "")
			configure(tt.config)
			if err := finalError(outbound); errs.Reason(err) != "OUTBOUND_NOT_ALLOWED" {
				t.Errorf("the tunnel ended with %v", err)
			}
		})
	}
}

func TestNetworkChangeEndsLeases(t *testing.T) {
	f := newFixture(t, 1, denyByDefault)
	f.grant("alice", "default")
	const deletedPod, database = "10.0.0.99:80", "192.0.2.1:5432"
	dial := func(to string) *carrierv1.Access {
		return &carrierv1.Access{
			Client: "spiffe://test/client/alice", Verb: "connect", Workload: &carrierv1.Workload{Namespace: "default", Name: "echo"},
			Destination: to, External: to == database,
		}
	}
	held := f.holdAccess(dial(deletedPod), dial(database))
	for config, want := range map[string][]bool{
		"{podEgress: [192.0.2.0/24]}":                           {true, true},
		"{podEgress: [192.0.3.0/24]}":                           {true, false},
		"{podEgress: [192.0.2.0/24], neverProxy: [10.0.0.0/8]}": {false, true},
		"{podEgress: [192.0.2.0/24], noOutbound: true}":         {false, false},
	} {
		must(t, errOf(operators(f.Cluster)[0].PutConfig(f.ctx, &operatorv1.PutConfigRequest{Key: settings.KeyClusterInfo, Value: []byte(config)})))
		held.await(want...)
	}
}

func TestRemovalEndsInterceptLease(t *testing.T) {
	f := newFixture(t, 1)
	f.arriveAgent(f.manager(0, pki.RoleNode, "node-1"))
	alice := f.manager(0, pki.RoleClient, "alice")
	sess := f.interceptAs(alice)
	row, _ := f.Servers[0].Server.Root().Intercept(sess.GetSessionId() + ":web")
	current := &carrierv1.Access{Intercept: row.GetId(), CreateRevision: row.GetCreateRevision()}
	namesake := &carrierv1.Access{Intercept: row.GetId(), CreateRevision: row.GetCreateRevision() - 1}
	held := f.holdAccess(current, namesake, &carrierv1.Access{Intercept: "unknown"})
	held.await(true, false, false)
	must(t, errOf(alice.Depart(f.ctx, sess)))
	held.await(false, false, false)
}

func TestHeldAccessesAreBounded(t *testing.T) {
	f := newFixture(t, 1)
	held := f.holdAccess()
	for id := range uint64(carrier.MaxHeldBytes >> 20) {
		large := &carrierv1.Access{Intercept: strings.Repeat("x", 1<<20), Workload: &carrierv1.Workload{Namespace: fmt.Sprint(id)}}
		must(t, held.stream.Send(&carrierv1.HoldAccessRequest{Added: map[uint64]*carrierv1.Access{id: large}}))
	}
	if err := finalError(held.stream); errs.Code(err) != codes.ResourceExhausted {
		t.Errorf("the stream ended with %v, want ResourceExhausted", err)
	}
}

// heldAccesses is a node's HoldAccess stream and its latest decisions.
type heldAccesses struct {
	t         *testing.T
	stream    carriersvc.Carriers_HoldAccessClient
	decisions map[uint64]*carrierv1.AccessDecision
}

func (f *fixture) holdAccess(accesses ...*carrierv1.Access) heldAccesses {
	stream, err := carriersvc.NewCarriersClient(f.Conn(f.Servers[0], pki.RoleNode, "node-1")).HoldAccess(f.ctx)
	must(f.t, err)
	req := &carrierv1.HoldAccessRequest{Added: map[uint64]*carrierv1.Access{}}
	for i, a := range accesses {
		req.Added[uint64(i)] = a
	}
	must(f.t, stream.Send(req))
	return heldAccesses{f.t, stream, map[uint64]*carrierv1.AccessDecision{}}
}

// await returns when the server confirms that each access is allowed or denied as given.
func (h heldAccesses) await(allowed ...bool) {
	h.t.Helper()
	for done := false; !done; {
		resp, err := h.stream.Recv()
		if err != nil {
			h.t.Fatalf("decisions = %v, %v; want allowed = %v", h.decisions, err, allowed)
		}
		maps.Copy(h.decisions, resp.GetDecisions())
		done = resp.GetConfirmed()
		for i, want := range allowed {
			d := h.decisions[uint64(i)]
			done = done && d.GetAllowed() == want && (d.GetDenial() == nil) == want
		}
	}
}

func TestNodeVersionCannotEndIntercept(t *testing.T) {
	f := newFixture(t, 1)
	f.arriveAgent(f.manager(0, pki.RoleNode, "node-1"))
	alice := f.manager(0, pki.RoleClient, "alice")
	sess := f.interceptAs(alice)
	report, info := hello("node-2", nil), f.agentInfo()
	info.PodName, info.PodUid, info.PodIp, info.Version = "echo-1", "other", "10.0.0.6", "9.9.9"
	report.Workloads = &nodev1.Workloads{Workloads: []*nodev1.Workload{
		{Namespace: "default", Name: "echo", Kind: info.Kind, Pods: []*nodev1.Pod{{Name: info.PodName, Uid: info.PodUid, Ip: info.PodIp}}},
	}}
	_, _, err := f.sync(f.Servers[0], "node-2", report)
	must(t, err)
	must(t, errOf(f.manager(0, pki.RoleNode, "node-2").ArriveAsAgent(f.ctx, info)))
	got, err := alice.GetIntercept(f.ctx, &manager.GetInterceptRequest{Session: sess, Name: "web"})
	if got.GetDisposition() != manager.InterceptDispositionType_WAITING {
		t.Errorf("GetIntercept() = %v, %v; want it unchanged", got, err)
	}
}
