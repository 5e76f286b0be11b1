//go:build e2e

package cluster_test

import (
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/miekg/dns"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/cluster"
	"trivet/internal/auth/pki"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/test/kit/dnstest"
	"trivet/test/kit/wait"
)

// fakeUpstream resolves one name and fails for another.
type fakeUpstream struct{}

func (fakeUpstream) Lookup(ctx context.Context, name string, qtype uint16) ([]dns.RR, error) {
	if strings.HasPrefix(name, "broken.default.") {
		return nil, &net.DNSError{Err: "server misbehaving", Name: name, IsTemporary: true}
	}
	return dnstest.Zone{"outside.example.": {"A 192.0.2.1"}}.Lookup(ctx, name, qtype)
}

// Queries reach an agent attached to another server and fall back to the server's
// resolver.
func TestLookupDNS(t *testing.T) {
	f := newFixture(t, 3, func(c *cluster.Config) { c.DNS = fakeUpstream{} })
	alice, node := f.manager(0, pki.RoleClient, "alice"), f.manager(1, pki.RoleNode, "node-1")
	sess := f.arriveClient(alice, "alice")
	call := func(client managersvc.ManagerClient, s *manager.SessionInfo, name string) (*manager.DNSResponse, error) {
		return client.LookupDNS(f.ctx, &manager.DNSRequest{Session: s, Name: name, Type: 1})
	}
	// Without an agent the server's resolver answers.
	if r, err := call(alice, sess, "outside.example."); err != nil || !strings.HasSuffix(string(r.GetRrs()), "\xc0\x00\x02\x01") {
		t.Errorf("LookupDNS() = %v, %v, want 192.0.2.1", r, err)
	}
	if r, err := call(alice, sess, "nowhere.example."); err != nil || r.GetRCode() != 3 {
		t.Errorf("LookupDNS(unknown) = %v, %v, want NXDOMAIN", r, err)
	}
	// Telepresence 2.30 gets a failure as a response code, and 2.20 as a gRPC status.
	if r, err := call(alice, sess, "broken."); err != nil || r.GetRCode() != 2 {
		t.Errorf("LookupDNS() for 2.30 = %v, %v, want SERVFAIL", r, err)
	}
	older, err := alice.ArriveAsClient(f.ctx, &manager.ClientInfo{
		Name: "old@laptop", InstallId: "i2", Product: "telepresence", Version: "2.20.2", Namespace: "default",
	})
	must(t, err)
	if _, err := call(alice, older, "broken."); status.Code(err) != codes.Unavailable {
		t.Errorf("LookupDNS() for 2.20 = %v, want Unavailable", err)
	}
	if r, err := alice.Lookup(f.ctx, &manager.LookupRequest{Session: sess, Name: "outside.example."}); err != nil || len(r.GetIps()) != 1 {
		t.Errorf("Lookup: %v, %v", r, err)
	}
	if r, err := alice.Lookup(f.ctx, &manager.LookupRequest{Session: sess, Name: "nowhere.example."}); err != nil || len(r.GetIps()) != 0 {
		t.Errorf("Lookup(unknown) = %v, %v, want no addresses", r, err)
	}
	// Workload names resolve to pod addresses.
	if r, err := alice.Lookup(f.ctx, &manager.LookupRequest{Session: sess, Name: "echo.default.svc.cluster.local."}); err != nil || len(r.GetIps()) != 1 {
		t.Errorf("Lookup of a workload: %v, %v", r, err)
	}
	if _, err := alice.Lookup(f.ctx, &manager.LookupRequest{Session: sess, Name: "x"}); status.Code(err) != codes.InvalidArgument ||
		!strings.Contains(status.Convert(err).Message(), "empty name") {
		t.Errorf("Lookup of a name without a dot: %v", err)
	}

	// Agents that use WatchLookupDNS report no pod UID.
	info := f.agentInfo()
	info.PodUid = ""
	agent, err := node.ArriveAsAgent(f.ctx, info)
	must(t, err)
	queries, err := node.WatchLookupDNS(f.ctx, agent)
	must(t, err)
	_, err = queries.Header()
	must(t, err)
	var reply atomic.Pointer[manager.DNSResponse] // if nil, the agent does not respond
	ended := make(chan error, 1)
	go func() {
		for {
			q, err := queries.Recv()
			if err != nil {
				ended <- err
				return
			}
			if r := reply.Load(); r != nil {
				if _, err := node.AgentLookupDNSResponse(f.ctx, &manager.DNSAgentResponse{Session: agent, Request: q, Response: r}); err != nil {
					t.Errorf("answer: %v", err)
				}
			}
		}
	}()
	reply.Store(&manager.DNSResponse{Rrs: []byte("from the agent")})
	// The agent's attachment propagates asynchronously.
	wait.Until(t, "the agent answers", func() bool {
		r, err := call(alice, sess, "outside.example.")
		must(t, err)
		return string(r.GetRrs()) == "from the agent"
	})
	reply.Store(&manager.DNSResponse{RCode: 3})
	if r, err := call(alice, sess, "outside.example."); err != nil || r.GetRCode() != 3 {
		t.Errorf("LookupDNS() = %v, %v, want the agent's NXDOMAIN", r, err)
	}
	// The server's resolver takes over after a timeout.
	reply.Store(nil)
	if r, err := call(alice, sess, "outside.example."); err != nil || !strings.HasSuffix(string(r.GetRrs()), "\xc0\x00\x02\x01") {
		t.Errorf("LookupDNS() with an unresponsive agent = %v, %v, want 192.0.2.1", r, err)
	}
	_, err = node.Depart(f.ctx, agent)
	must(t, err)
	if err := <-ended; !errors.Is(err, io.EOF) {
		t.Errorf("Recv() after Depart = %v, want EOF", err)
	}
}
