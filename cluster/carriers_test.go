package cluster_test

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/clustertest"
	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/internal/ticket"
	"trivet/proto/telepresence/manager"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	"trivet/test/wait"
)

func (f *fleet) passes(at *clustertest.Member, role pki.Role, name, session string) (*carrierv1.GetRelayTicketsResponse, error) {
	f.t.Helper()
	return carriersvc.NewCarriersClient(f.Conn(at, role, name)).GetRelayTickets(f.ctx, &carrierv1.GetRelayTicketsRequest{Service: carrierv1.Service_SERVICE_TUNNEL, SessionId: session})
}

// intercepting arrives as a client that intercepts the workload of the fleet.
func (f *fleet) intercepting(name string) *manager.SessionInfo {
	f.t.Helper()
	f.arriveAgent(f.manager(0, pki.RoleNode, "node-1"))
	client := f.manager(1, pki.RoleClient, name)
	sess := f.arriveClient(client, name)
	_, err := client.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec(name)})
	must(f.t, err)
	return sess
}

// TestPassesForAClientAndItsNode: what any server gives a client proves to the
// node, with what any other server gave that, whose session it is.
func TestPassesForAClientAndItsNode(t *testing.T) {
	f := newFleet(t, 3)
	sess := f.intercepting("alice")
	node, err := f.passes(f.Servers[2], pki.RoleNode, "node-1", "")
	must(t, err)
	other, err := f.passes(f.Servers[2], pki.RoleNode, "node-2", "")
	must(t, err)
	if len(node.GetNodes()) != 0 || len(node.GetGrantKeys()) == 0 {
		t.Errorf("a node got %v", node)
	}
	for _, at := range f.Servers {
		// What was written is known everywhere soon.
		var client *carrierv1.GetRelayTicketsResponse
		wait.Until(t, at.Name+" knows who serves the intercept", func() bool {
			client, err = f.passes(at, pki.RoleClient, "alice", sess.GetSessionId())
			must(t, err)
			return len(client.GetNodes()) > 0
		})
		if n := client.GetNodes(); len(n) != 1 || n[0].GetNode() != "node-1" || n[0].GetIdentity() != "spiffe://test/node/node-1" {
			t.Errorf("%s: nodes %v", at.Name, n)
		}
		grant, err := ticket.VerifyGrant(node.GetGrantKeys(), client.GetNodes()[0].GetGrant(), time.Now())
		must(t, err)
		if grant.Session != sess.GetSessionId() || grant.Client != "spiffe://test/client/alice" || grant.Node != "node-1" || grant.Epoch == 0 {
			t.Errorf("the grant says %+v", grant)
		}
		if _, err := ticket.VerifyGrant(other.GetGrantKeys(), client.GetNodes()[0].GetGrant(), time.Now()); errs.Reason(err) != ticket.ReasonInvalid {
			t.Errorf("another node takes it: %v", err)
		}
		if client.GetValidFor() != int64(time.Minute) || len(client.GetGrantKeys()) != 0 {
			t.Errorf("a client got keys, or passes for %s", time.Duration(client.GetValidFor()))
		}
		f.checkRelays(at, client.GetRelays(), 8)
	}
	f.checkRelays(f.Servers[2], node.GetRelays(), 16)
}

// checkRelays: every server is there, that which answered first.
func (f *fleet) checkRelays(asked *clustertest.Member, relays []*carrierv1.Relay, passes int) {
	f.t.Helper()
	seen := make(map[string]bool)
	for _, r := range relays {
		seen[r.GetServer()+" "+r.GetAddress()] = true
		if len(r.GetTickets()) != passes || r.GetTickets()[0].GetNode() != "node-1" {
			f.t.Errorf("%s: %d passes, want %d", r.GetServer(), len(r.GetTickets()), passes)
		}
	}
	for _, m := range f.Servers {
		if !seen[m.Server.ID()+" "+m.Address] {
			f.t.Errorf("%s is missing in %v", m.Name, seen)
		}
	}
	if relays[0].GetServer() != asked.Server.ID() {
		f.t.Errorf("the first relay is %s, not the one that was asked", relays[0].GetServer())
	}
}

func TestPassesAreForTheOwnerOfASession(t *testing.T) {
	f := newFleet(t, 3)
	sess := f.arriveClient(f.manager(1, pki.RoleClient, "alice"), "alice").GetSessionId()
	agent := f.arriveAgent(f.manager(0, pki.RoleNode, "node-1")).GetSessionId()
	for _, c := range []struct {
		what, name, session string
		code                codes.Code
		reason              string
	}{
		{"no session", "alice", "", codes.InvalidArgument, "MISSING_FIELD"},
		{"unknown session", "alice", "nobody", codes.NotFound, "SESSION_NOT_FOUND"},
		{"an agent's session", "alice", agent, codes.NotFound, "SESSION_NOT_FOUND"},
		{"another's session", "mallory", sess, codes.PermissionDenied, "SESSION_NOT_YOURS"},
	} {
		if _, err := f.passes(f.Servers[2], pki.RoleClient, c.name, c.session); errs.Code(err) != c.code || errs.Reason(err) != c.reason {
			t.Errorf("%s: %v, want %s %s", c.what, err, c.code, c.reason)
		}
	}
	got, err := f.passes(f.Servers[2], pki.RoleClient, "alice", sess)
	must(t, err)
	if len(got.GetNodes()) != 0 || len(got.GetRelays()) != 3 || len(got.GetRelays()[0].GetTickets()) != 0 {
		t.Errorf("without an intercept: %v", got)
	}
}

// TestPassesWithoutALeader: a server that is alone does not answer from what it
// knew.
func TestPassesWithoutALeader(t *testing.T) {
	f := newFleet(t, 3)
	left := f.Followers()[0]
	for _, m := range f.Servers {
		if m != left {
			f.Stop(m)
		}
	}
	wait.Until(t, left.Name+" says so", func() bool {
		_, err := f.passes(left, pki.RoleNode, "node-1", "")
		return errs.Code(err) == codes.Unavailable && errs.Reason(err) == "NO_LEADER" && errs.From(err).Hint != ""
	})
}
