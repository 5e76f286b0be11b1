package system

import (
	"context"
	"io"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"trivet/proto/telepresence/agentsvc"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/harness"
	"trivet/test/peersim"
	"trivet/test/wait"
)

// plainly connects to a server as published peers do.
func plainly(t *testing.T, c *harness.Cluster, server int) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+c.Dev.CompatAddresses[server], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

func published(name, version, namespace string) *manager.ClientInfo {
	return &manager.ClientInfo{Name: name, InstallId: "install-" + name, Product: "telepresence", Version: version, Namespace: namespace}
}

// spec is what a user's client asks for; the process at port gets the traffic.
func spec(client, name string, port int) *manager.InterceptSpec {
	return &manager.InterceptSpec{
		Name: name, Client: client, Agent: harness.Workload, Namespace: harness.Namespace, WorkloadKind: "Deployment", Mechanism: "tcp",
		PortIdentifier: harness.PortName, TargetHost: "127.0.0.1", TargetPort: int32(port),
		RoundtripLatency: int64(2 * time.Second), DialTimeout: int64(3 * time.Second),
	}
}

// dialLocal reaches what an intercept names.
func dialLocal(ctx context.Context, to peersim.Conn) (io.ReadWriteCloser, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", to.To.String())
}

// TestPublishedPeersInPlainText: clients of both generations, made from the
// published contracts, intercept over the listeners that are there for them, and
// get no further than those let them.
func TestPublishedPeersInPlainText(t *testing.T) {
	harness.Require(t, harness.NGINX)
	c := harness.StartCompat(t)
	local := harness.StartLocal(t)
	t.Run("an older client, through the manager", func(t *testing.T) {
		alice := peersim.StartOlderClient(t.Context(), peersim.OlderClientConfig{
			Dial: peersim.Shared(plainly(t, c, 1)), Info: published("alice", "2.20.2", harness.Namespace), Target: dialLocal, Root: true,
		})
		defer alice.Close()
		ready(t, alice.Record)
		if _, err := alice.Intercept(harness.Deadline(t, waitTimeout), spec("alice", "one", local.Port)); err != nil {
			t.Fatal(err)
		}
		wantBackend(t, c, harness.Local)
		if err := alice.Remove(t.Context(), "one"); err != nil {
			t.Fatal(err)
		}
		released(t, c)
	})
	t.Run("a newer client, at the agent in the pod", func(t *testing.T) {
		bob := peersim.StartNewerClient(t.Context(), peersim.NewerClientConfig{
			Dial: peersim.Shared(plainly(t, c, 2)), Info: published("bob", "2.30.0", harness.Namespace), Target: dialLocal, Root: true,
			Agents: func(address string) peersim.Dialer { return peersim.Shared(c.DialAgent(t, address)) },
		})
		defer bob.Close()
		ready(t, bob.Record)
		if _, err := bob.Intercept(harness.Deadline(t, waitTimeout), spec("bob", "one", local.Port)); err != nil {
			t.Fatal(err)
		}
		if _, _, err := bob.Wait(harness.Deadline(t, waitTimeout), 0, peersim.Is(peersim.Reached)); err != nil {
			t.Fatal(err)
		}
		wantBackend(t, c, harness.Local)

		// Visitors need no server: their connections outlive the leader.
		conn := open(t, c.V4)
		ask(t, conn, harness.Local)
		leader, err := c.Ops.Leader(harness.Deadline(t, waitTimeout))
		if err != nil {
			t.Fatal(err)
		}
		if err := c.Dev.Servers[leader].Kill(); err != nil {
			t.Fatal(err)
		}
		if err := harness.CheckBackend(harness.GetConcurrently(t.Context(), 4, c.V4, c.V6), harness.Local); err != nil {
			t.Errorf("with the leader gone: %v", err)
		}
		ask(t, conn, harness.Local)
		conn.Close()
		c.Restart(t, leader)
		wait.For(t, waitTimeout, "the client takes its intercept away", func() error { return bob.Remove(t.Context(), "one") })
		released(t, c)
	})
	t.Run("nobody gets further", func(t *testing.T) { confined(t, c) })
}

func ready(t *testing.T, r *peersim.Record) {
	t.Helper()
	if _, _, err := r.Wait(harness.Deadline(t, waitTimeout), 0, peersim.Is(peersim.Ready)); err != nil {
		t.Fatal(err)
	}
}

func confined(t *testing.T, c *harness.Cluster) {
	ctx := harness.Deadline(t, waitTimeout)
	conn := plainly(t, c, 0)
	m := managersvc.NewManagerClient(conn)
	want := func(what string, err error, code codes.Code) {
		t.Helper()
		if status.Code(err) != code {
			t.Errorf("%s: %v, want %v", what, err, code)
		}
	}
	_, err := m.ArriveAsClient(ctx, published("eve", "2.30.0", "elsewhere"))
	want("a session in another namespace", err, codes.FailedPrecondition)
	eve, err := m.ArriveAsClient(ctx, published("eve", "2.30.0", harness.Namespace))
	if err != nil {
		t.Fatal(err)
	}
	replace := spec("eve", "all", 1)
	replace.Replace = true
	_, err = m.CreateIntercept(ctx, &manager.CreateInterceptRequest{Session: eve, InterceptSpec: replace})
	want("replacing a container", err, codes.PermissionDenied)
	_, err = operatorsvc.NewOperatorClient(conn).ListSessions(ctx, &operatorv1.ListSessionsRequest{})
	want("an operator's rpc", err, codes.Unimplemented)

	// With a certificate a session is its owner's alone: its id is no key to the
	// connections that it intercepts.
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port})
	defer i.Interrupt(t)
	list, err := c.Ops.Clients[0].ListIntercepts(ctx, &operatorv1.ListInterceptsRequest{})
	if err != nil || len(list.GetIntercepts()) != 1 {
		t.Fatalf("%v, %v", list, err)
	}
	agent := agentsvc.NewAgentClient(c.DialAgent(t, c.AgentAddress()))
	for id, code := range map[string]codes.Code{
		list.GetIntercepts()[0].GetClientSessionId(): codes.PermissionDenied, "nobody": codes.NotFound, eve.GetSessionId(): codes.OK,
	} {
		_, err := agent.Lookup(ctx, &manager.LookupRequest{Session: &manager.SessionInfo{SessionId: id}, Name: "localhost."})
		want("the session "+id+" at the agent", err, code)
	}
	wantBackend(t, c, harness.Local)
}
