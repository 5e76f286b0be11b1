//go:build e2e

package cluster_test

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	sessionv1 "trivet/proto/trivet/session/v1"
	"trivet/proto/trivet/session/v1/sessionsvc"
	"trivet/test/kit/clustertest"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

// tickets returns the tickets of a node, or those in the first state of a client's session.
func (f *fixture) tickets(at *clustertest.Member, role pki.Role, name, session string) (*carrierv1.GetRelayTicketsResponse, error) {
	f.t.Helper()
	conn := f.Conn(at, role, name)
	if role == pki.RoleNode {
		return carriersvc.NewCarriersClient(conn).GetRelayTickets(f.ctx, &carrierv1.GetRelayTicketsRequest{Service: carrierv1.Service_SERVICE_TUNNEL})
	}
	ctx, cancel := context.WithCancel(f.ctx)
	defer cancel()
	stream, err := sessionsvc.NewSessionsClient(conn).WatchSession(ctx)
	must(f.t, err)
	_ = stream.Send(&sessionv1.WatchSessionRequest{SessionId: session}) // Recv returns the cause
	state, err := stream.Recv()
	return state.GetTickets(), err
}

// interceptingClient creates a client session with an intercept on the workload.
func (f *fixture) interceptingClient(name string) *manager.SessionInfo {
	f.t.Helper()
	f.arriveAgent(f.manager(0, pki.RoleNode, "node-1"))
	client := f.manager(1, pki.RoleClient, name)
	sess := f.arriveClient(client, name)
	_, err := client.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec(name)})
	must(f.t, err)
	return sess
}

// A session grant from any server verifies with the node's keys from any other.
func TestRelayTickets(t *testing.T) {
	f := newFixture(t, 3)
	sess := f.interceptingClient("alice")
	node, err := f.tickets(f.Servers[2], pki.RoleNode, "node-1", "")
	must(t, err)
	other, err := f.tickets(f.Servers[2], pki.RoleNode, "node-2", "")
	must(t, err)
	if len(node.GetNodes()) != 0 || len(node.GetGrantKeys()) == 0 {
		t.Errorf("node response = %v, want keys and no nodes", node)
	}
	for _, at := range f.Servers {
		// Followers may lag behind the write.
		var client *carrierv1.GetRelayTicketsResponse
		wait.Until(t, at.Name+" returns the intercept's node", func() bool {
			client, err = f.tickets(at, pki.RoleClient, "alice", sess.GetSessionId())
			must(t, err)
			return len(client.GetNodes()) > 0
		})
		if n := client.GetNodes(); len(n) != 1 || n[0].GetNode() != "node-1" || n[0].GetIdentity() != "spiffe://test/node/node-1" {
			t.Errorf("%s: nodes %v", at.Name, n)
		}
		grant, err := ticket.VerifyGrant(node.GetGrantKeys(), client.GetNodes()[0].GetGrant(), time.Now())
		must(t, err)
		if grant.Session != sess.GetSessionId() || grant.Client != "spiffe://test/client/alice" || grant.Node != "node-1" || grant.Epoch == 0 {
			t.Errorf("unexpected session grant: %+v", grant)
		}
		if _, err := ticket.VerifyGrant(
			other.GetGrantKeys(), client.GetNodes()[0].GetGrant(), time.Now(),
		); !errtest.Is(err, "UNAUTHENTICATED: invalid ticket") {
			t.Errorf("VerifyGrant() with another node's keys = %v, want ReasonInvalid", err)
		}
		if client.GetValidFor() != int64(time.Minute) || len(client.GetGrantKeys()) != 0 {
			t.Errorf("client response has keys or the wrong lifetime (%s)", time.Duration(client.GetValidFor()))
		}
		f.checkRelays(at, client.GetRelays())
	}
	f.checkRelays(f.Servers[2], node.GetRelays())
}

// checkRelays checks that relays lists every server, starting with the responder.
func (f *fixture) checkRelays(responder *clustertest.Member, relays []*carrierv1.Relay) {
	f.t.Helper()
	seen := make(map[string]bool)
	for _, r := range relays {
		seen[r.GetServer()+" "+r.GetAddress()] = true
	}
	for _, m := range f.Servers {
		if !seen[m.Server.ID()+" "+m.Address] {
			f.t.Errorf("%s is missing in %v", m.Name, seen)
		}
	}
	if relays[0].GetServer() != responder.Server.ID() {
		f.t.Errorf("first relay = %s, want the responding server", relays[0].GetServer())
	}
}

func TestRelayTicketsRequireSessionOwner(t *testing.T) {
	f := newFixture(t, 3)
	sess := f.arriveClient(f.manager(1, pki.RoleClient, "alice"), "alice").GetSessionId()
	agent := f.arriveAgent(f.manager(0, pki.RoleNode, "node-1")).GetSessionId()
	for _, c := range []struct {
		desc, name, session string
		code                codes.Code
		reason              string
	}{
		{"no session", "alice", "", codes.NotFound, "SESSION_NOT_FOUND"},
		{"unknown session", "alice", "unknown", codes.NotFound, "SESSION_NOT_FOUND"},
		{"an agent's session", "alice", agent, codes.NotFound, "SESSION_NOT_FOUND"},
		{"another user's session", "mallory", sess, codes.PermissionDenied, "PERMISSION_DENIED: belong"},
	} {
		if _, err := f.tickets(f.Servers[2], pki.RoleClient, c.name, c.session); errs.Code(err) != c.code || !errtest.Is(err, c.reason) {
			t.Errorf("%s: %v, want %s %s", c.desc, err, c.code, c.reason)
		}
	}
	got, err := f.tickets(f.Servers[2], pki.RoleClient, "alice", sess)
	must(t, err)
	if got != nil {
		t.Errorf("without an intercept: %v", got)
	}
}

// Running sessions need new tickets while the quorum is lost.
func TestRelayTicketsNeedNoLeader(t *testing.T) {
	f := newFixture(t, 3)
	left := f.Followers()[0]
	for _, m := range f.Servers {
		if m != left {
			f.Stop(m)
		}
	}
	operator := operatorsvc.NewOperatorClient(f.Conn(left, pki.RoleOperator, "olga"))
	wait.Until(t, left.Name+" issues tickets without a leader", func() bool {
		status, err := operator.Status(t.Context(), new(operatorv1.StatusRequest))
		if err != nil || status.GetLeader() != "" {
			return false
		}
		_, err = f.tickets(left, pki.RoleNode, "node-1", "")
		return err == nil
	})
}
