package netstack

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"sync"
	"time"

	"github.com/miekg/dns"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv6"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"
	"gvisor.dev/gvisor/pkg/tcpip/transport/udp"
	"gvisor.dev/gvisor/pkg/waiter"

	"trivet/internal/sys/sockutil"
	"trivet/local/network"
	"trivet/tunnel"
)

const (
	nicID   = 1
	dnsPort = 53
	// maxQueries limits concurrent DNS queries. More get SERVFAIL and a warning.
	maxQueries = 1024
	// udpBuffer holds a flow's first datagrams while it dials, in bytes.
	udpBuffer = 1 << 20
)

// Config configures a Stack. Its functions are called concurrently.
type Config struct {
	// Dial makes the "tcp" and "udp" connections that leave the namespace. For TCP, the
	// program sees an error as ECONNREFUSED.
	Dial func(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error)
	// Resolve answers DNS questions with an Rcode and an Answer. No search list has been
	// applied to name.
	Resolve func(ctx context.Context, name string, qtype uint16) *dns.Msg
	// Conns owns the connections. Drain it before closing the Stack.
	Conns *network.Group
	// Warn receives each omission.
	Warn func(error)
}

// A Stack answers for every address on the other side of a TUN device. It is safe for
// concurrent use.
type Stack struct {
	cfg       Config
	stack     *stack.Stack
	resolvers sync.WaitGroup
	sockets   []io.Closer   // of the resolvers
	queries   chan struct{} // a semaphore
}

// New serves link, which must stay open until Close returns.
func New(link stack.LinkEndpoint, cfg Config) (*Stack, error) {
	// See [Device.DivertLoopback] and [Stack.Dial].
	newIPv4 := ipv4.NewProtocolWithOptions(ipv4.Options{AllowExternalLoopbackTraffic: true})
	s := stack.New(stack.Options{
		NetworkProtocols:   []stack.NetworkProtocolFactory{newIPv4, ipv6.NewProtocol},
		TransportProtocols: []stack.TransportProtocolFactory{tcp.NewProtocol, udp.NewProtocol},
	})
	n := &Stack{cfg: cfg, stack: s, queries: make(chan struct{}, maxQueries)}
	s.SetTransportProtocolHandler(tcp.ProtocolNumber, tcp.NewForwarder(s, 0, network.MaxConns, n.acceptTCP).HandlePacket)
	s.SetTransportProtocolHandler(udp.ProtocolNumber, udp.NewForwarder(s, n.acceptUDP).HandlePacket)
	for _, err := range []tcpip.Error{
		s.SetTransportProtocolOption(tcp.ProtocolNumber, new(tcpip.TCPSACKEnabled(true))),
		// The link has no old packets, and a lingering endpoint would ignore a SYN that reuses its port.
		s.SetTransportProtocolOption(tcp.ProtocolNumber, new(tcpip.TCPTimeWaitTimeoutOption(time.Millisecond))),
		s.CreateNIC(nicID, link), s.SetPromiscuousMode(nicID, true), s.SetSpoofing(nicID, true),
	} {
		if err != nil {
			n.Close()
			return nil, errors.New(err.String())
		}
	}
	s.SetRouteTable([]tcpip.Route{{Destination: header.IPv4EmptySubnet, NIC: nicID}, {Destination: header.IPv6EmptySubnet, NIC: nicID}})
	if err := n.startResolvers(); err != nil {
		n.Close()
		return nil, err
	}
	return n, nil
}

// Close ends all connections.
func (n *Stack) Close() {
	for _, socket := range n.sockets {
		_ = socket.Close()
	}
	n.stack.Destroy()
	n.resolvers.Wait()
}

// acceptTCP dials before it answers the SYN, so that a closed port looks closed.
func (n *Stack) acceptTCP(req *tcp.ForwarderRequest) {
	conns := n.cfg.Conns
	started := conns.Go(func(context.Context) {
		remote, err := n.cfg.Dial(conns.Running(), "tcp", req.ID().Local)
		if err != nil {
			req.Complete(true)
			return
		}
		var queue waiter.Queue
		ep, failure := req.CreateEndpoint(&queue)
		req.Complete(failure != nil)
		if failure != nil {
			tunnel.Reset(remote)
			return
		}
		conns.Splice(tcpConn{gonet.NewTCPConn(&queue, ep), ep}, remote)
	})
	if !started {
		req.Complete(true)
	}
}

func (n *Stack) acceptUDP(req *udp.ForwarderRequest) bool {
	to := req.ID().Local
	if !to.Addr().IsGlobalUnicast() && !to.Addr().IsLoopback() {
		return false
	}
	var queue waiter.Queue
	ep, err := req.CreateEndpoint(&queue)
	if err != nil {
		return false
	}
	ep.SocketOptions().SetReceiveBufferSize(udpBuffer, true)
	started := n.cfg.Conns.Go(func(context.Context) {
		dial := func(ctx context.Context) (net.Conn, error) { return n.cfg.Dial(ctx, "udp", to) }
		n.cfg.Conns.ForwardDatagrams(gonet.NewUDPConn(&queue, ep), dial)
	})
	if !started {
		ep.Close()
	}
	return started
}

// Dial connects over "tcp" or "udp" to an address of the namespace, from [Gateway] or its
// IPv6 counterpart. 127.0.0.0/8 needs the sysctl route_localnet, and ::1 cannot be reached.
func (n *Stack) Dial(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error) {
	protocol, from := ipv4.ProtocolNumber, Gateway
	if to.Addr().Is6() {
		protocol, from = ipv6.ProtocolNumber, gatewayIPv6
	}
	local := tcpip.FullAddress{NIC: nicID, Addr: from}
	remote := tcpip.FullAddress{NIC: nicID, Addr: to.Addr(), Port: to.Port()}
	if network == "udp" {
		conn, err := gonet.DialUDP(n.stack, &local, &remote, protocol)
		if err != nil {
			return nil, err
		}
		return conn, nil
	}
	// gonet's dialer hides the endpoint, which tcpConn needs.
	var queue waiter.Queue
	ep, err := n.stack.NewEndpoint(tcp.ProtocolNumber, protocol, &queue)
	if err != nil {
		return nil, errors.New(err.String())
	}
	entry, settled := waiter.NewChannelEntry(waiter.WritableEvents)
	queue.EventRegister(&entry)
	defer queue.EventUnregister(&entry)
	if err = ep.Bind(local); err == nil {
		err = ep.Connect(remote)
	}
	if _, started := err.(*tcpip.ErrConnectStarted); started {
		select {
		case <-settled:
			err = ep.LastError()
		case <-ctx.Done():
			ep.Close()
			return nil, ctx.Err()
		}
	}
	if err == nil {
		return tcpConn{gonet.NewTCPConn(&queue, ep), ep}, nil
	}
	ep.Close()
	if _, refused := err.(*tcpip.ErrConnectionRefused); refused {
		return nil, sockutil.ErrConnRefused
	}
	return nil, errors.New(err.String())
}

func (n *Stack) startResolvers() error {
	addr := tcpip.FullAddress{NIC: nicID, Addr: Gateway, Port: dnsPort}
	gateway := tcpip.ProtocolAddress{Protocol: ipv4.ProtocolNumber, AddressWithPrefix: tcpip.FullPrefix(Gateway)}
	if err := n.stack.AddProtocolAddress(nicID, gateway, stack.AddressProperties{}); err != nil {
		return errors.New(err.String())
	}
	packets, err := gonet.DialUDP(n.stack, &addr, nil, ipv4.ProtocolNumber)
	if err != nil {
		return err
	}
	listener, err := gonet.ListenTCP(n.stack, addr, ipv4.ProtocolNumber)
	if err != nil {
		return err
	}
	n.sockets = []io.Closer{packets, listener}
	// The read timeout only wakes a server of datagrams.
	for _, server := range []*dns.Server{{PacketConn: packets, Handler: n, ReadTimeout: time.Hour}, {Listener: listener, Handler: n}} {
		n.resolvers.Go(func() { _ = server.ActivateAndServe() }) // fails when its socket is closed
	}
	return nil
}

// ServeDNS implements [dns.Handler].
func (n *Stack) ServeDNS(w dns.ResponseWriter, query *dns.Msg) {
	if len(query.Question) != 1 {
		return
	}
	resp := new(dns.Msg).SetRcode(query, dns.RcodeServerFailure)
	resp.RecursionAvailable = true
	select {
	case n.queries <- struct{}{}:
		result := n.cfg.Resolve(n.cfg.Conns.Running(), query.Question[0].Name, query.Question[0].Qtype)
		resp.Rcode, resp.Answer = result.Rcode, result.Answer
		<-n.queries
	default:
		n.cfg.Warn(fmt.Errorf("refused a DNS query: the limit of %d is reached", maxQueries))
	}
	size := dns.MinMsgSize
	if opt := query.IsEdns0(); opt != nil {
		size = int(opt.UDPSize())
		resp.SetEdns0(dns.MinMsgSize, false)
	}
	if w.LocalAddr().Network() == "tcp" {
		size = dns.MaxMsgSize
	}
	resp.Truncate(size)
	_ = w.WriteMsg(resp) // the command retries
}

// A tcpConn adds the methods with which package tunnel passes on resets.
type tcpConn struct {
	*gonet.TCPConn
	ep tcpip.Endpoint
}

// Read does not mistake a reset that a write has consumed for EOF.
func (c tcpConn) Read(p []byte) (int, error) {
	n, err := c.TCPConn.Read(p)
	if errors.Is(err, io.EOF) && tcp.EndpointState(c.ep.State()) == tcp.StateError {
		err = sockutil.ErrConnReset
	}
	return n, err
}

func (c tcpConn) SetLinger(sec int) error {
	c.ep.SocketOptions().SetLinger(tcpip.LingerOption{Enabled: sec == 0})
	return nil
}

// Drained reports whether the send queue is empty. The stack does not expose its length,
// but a buffer of one byte is writable only then.
func (c tcpConn) Drained() bool {
	c.ep.SocketOptions().SetSendBufferSize(1, true)
	return c.ep.Readiness(waiter.WritableEvents) != 0
}
