package plaingrpc

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"trivet/internal/timing/retry"
	"trivet/proto/telepresence/agentsvc"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/tunnel"
	"trivet/tunnel/upstream"
)

const (
	clientName    = "plain"
	activeMessage = "intercept " + clientName + " is active"
	// remainInterval is the time between the keepalives of a session, as in Telepresence.
	remainInterval = 5 * time.Second
)

// A Client intercepts all connections of a port. It prints "intercept NAME is active" once it has.
type Client struct {
	// Server is the address of the server that has the session and sends the dial requests.
	Server string
	// TunnelServer, if set, gets the tunnels instead, as happens with a load balancer.
	TunnelServer string
	// Agent, if set, is the address of a pod's agent, which then sends the dial requests and gets the tunnels.
	Agent string
	// Credentials is a directory with a certificate for the servers. If empty, there is no TLS.
	Credentials string

	// Namespace, Workload and Port name the port to intercept. They are empty for a [Relay], which has no sessions.
	Namespace, Workload, Port string
	// Local is the address of the local process.
	Local netip.AddrPort
}

// A dialWatcher is a client of the manager or of an agent.
type dialWatcher interface {
	WatchDial(context.Context, *manager.SessionInfo, ...grpc.CallOption) (grpc.ServerStreamingClient[manager.DialRequest], error)
}

func (c *Client) run(ctx context.Context) error {
	conn, err := dial(c.Server, c.Credentials)
	if err != nil {
		return err
	}
	defer conn.Close()
	server := managersvc.NewManagerClient(conn)
	var (
		dials   dialWatcher = server
		tunnels tunneler    = server
	)
	version := "2.20.2" // as in the examples
	switch {
	case c.Agent != "":
		version = "2.29.0" // the servers expect a dial stream from older clients
		conn, err := dial(c.Agent, "")
		if err != nil {
			return err
		}
		defer conn.Close()
		dials, tunnels = agentsvc.NewAgentClient(conn), agentsvc.NewAgentClient(conn)
	case c.TunnelServer != "":
		conn, err := dial(c.TunnelServer, c.Credentials)
		if err != nil {
			return err
		}
		defer conn.Close()
		tunnels = managersvc.NewManagerClient(conn)
	}
	return c.serve(ctx, server, dials, tunnels, version)
}

// serve opens a session as a Telepresence client of the given version, and forwards the intercepted connections.
func (c *Client) serve(ctx context.Context, server managersvc.ManagerClient, dials dialWatcher, tunnels tunneler, version string) error {
	g, ctx := errgroup.WithContext(ctx)
	session := &manager.SessionInfo{SessionId: clientName}
	if c.Workload != "" {
		var err error
		session, err = server.ArriveAsClient(ctx, &manager.ClientInfo{
			Name: clientName, Namespace: c.Namespace, InstallId: clientName, Product: "telepresence", Version: version,
		})
		if err != nil {
			return err
		}
		g.Go(func() error { return remain(ctx, server, session) })
		if err := c.intercept(ctx, server, session); err != nil {
			return err
		}
	}
	// An agent listens only once its pod is intercepted.
	requests, err := dials.WatchDial(ctx, session, grpc.WaitForReady(true))
	if err != nil {
		return err
	}
	g.Go(func() error { return c.answerDials(ctx, requests, tunnels, session) })
	if c.Workload != "" {
		g.Go(func() error { return watchIntercept(ctx, server, session) })
	} else {
		fmt.Println(activeMessage)
	}
	return g.Wait()
}

func remain(ctx context.Context, server managersvc.ManagerClient, session *manager.SessionInfo) error {
	for retry.Sleep(ctx, remainInterval) == nil {
		if _, err := server.Remain(ctx, &manager.RemainRequest{Session: session}); err != nil {
			return err
		}
	}
	return ctx.Err()
}

func (c *Client) intercept(ctx context.Context, server managersvc.ManagerClient, session *manager.SessionInfo) error {
	_, err := server.CreateIntercept(ctx, &manager.CreateInterceptRequest{Session: session, InterceptSpec: &manager.InterceptSpec{
		Name: clientName, Client: clientName, Mechanism: "tcp",
		Namespace: c.Namespace, Agent: c.Workload, PortIdentifier: c.Port,
		TargetHost: c.Local.Addr().String(), TargetPort: int32(c.Local.Port()),
	}})
	return err
}

// watchIntercept reports when the intercept is active. Its stream also tells the server that the client is there.
func watchIntercept(ctx context.Context, server managersvc.ManagerClient, session *manager.SessionInfo) error {
	snapshots, err := server.WatchIntercepts(ctx, session)
	if err != nil {
		return err
	}
	for {
		snapshot, err := snapshots.Recv()
		if err != nil {
			return err
		}
		for _, intercept := range snapshot.GetIntercepts() {
			if intercept.GetDisposition() == manager.InterceptDispositionType_ACTIVE {
				fmt.Println(activeMessage)
			}
		}
	}
}

func (c *Client) answerDials(
	ctx context.Context, requests managersvc.Manager_WatchDialClient, tunnels tunneler, session *manager.SessionInfo,
) error {
	for {
		request, err := requests.Recv()
		if err != nil {
			return err
		}
		info := upstream.StreamInfo{ConnID: tunnel.ConnID(request.GetConnId()), SessionID: session.GetSessionId()}
		go func() { _ = c.forward(ctx, tunnels, info) }() // the benchmark's caller sees the failure
	}
}

// forward connects one intercepted connection to the local process.
func (c *Client) forward(ctx context.Context, tunnels tunneler, info upstream.StreamInfo) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	local, err := net.DialTCP("tcp", nil, net.TCPAddrFromAddrPort(c.Local))
	if err != nil {
		return err
	}
	defer local.Close()
	stream, err := openTunnel(ctx, tunnels, info)
	if err != nil {
		return err
	}
	if err := stream.Send(upstream.NewDialOK()); err != nil {
		return err
	}
	return pipe(stream, local)
}
