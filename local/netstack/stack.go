package sandbox

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"sync"
	"syscall"
	"time"

	"github.com/miekg/dns"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/link/fdbased"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv6"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"
	"gvisor.dev/gvisor/pkg/tcpip/transport/udp"
	"gvisor.dev/gvisor/pkg/waiter"

	"trivet/local/conngroup"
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

// A netstack answers for every address on the other side of the TUN device.
type netstack struct {
	cfg       Config
	stack     *stack.Stack
	resolvers sync.WaitGroup
	sockets   []io.Closer   // of the resolvers
	queries   chan struct{} // a semaphore
}

// newNetstack serves tun, which must stay open until close returns.
func newNetstack(tun int, cfg Config) (*netstack, error) {
	link, err := fdbased.New(&fdbased.Options{FDs: []int{tun}, MTU: mtu, RXChecksumOffload: true, ProcessorsPerChannel: 1})
	if err != nil {
		return nil, err
	}
	s := stack.New(stack.Options{
		NetworkProtocols:   []stack.NetworkProtocolFactory{ipv4.NewProtocol, ipv6.NewProtocol},
		TransportProtocols: []stack.TransportProtocolFactory{tcp.NewProtocol, udp.NewProtocol},
	})
	n := &netstack{cfg: cfg, stack: s, queries: make(chan struct{}, maxQueries)}
	s.SetTransportProtocolHandler(tcp.ProtocolNumber, tcp.NewForwarder(s, 0, conngroup.MaxConns, n.acceptTCP).HandlePacket)
	s.SetTransportProtocolHandler(udp.ProtocolNumber, udp.NewForwarder(s, n.acceptUDP).HandlePacket)
	for _, err := range []tcpip.Error{
		s.SetTransportProtocolOption(tcp.ProtocolNumber, new(tcpip.TCPSACKEnabled(true))),
		// The link has no old packets, and a lingering endpoint would ignore a SYN that reuses its port.
		s.SetTransportProtocolOption(tcp.ProtocolNumber, new(tcpip.TCPTimeWaitTimeoutOption(time.Millisecond))),
		s.CreateNIC(nicID, link), s.SetPromiscuousMode(nicID, true), s.SetSpoofing(nicID, true),
	} {
		if err != nil {
			n.close()
			return nil, errors.New(err.String())
		}
	}
	s.SetRouteTable([]tcpip.Route{{Destination: header.IPv4EmptySubnet, NIC: nicID}, {Destination: header.IPv6EmptySubnet, NIC: nicID}})
	if err := n.startResolvers(); err != nil {
		n.close()
		return nil, err
	}
	return n, nil
}

func (n *netstack) close() {
	for _, socket := range n.sockets {
		_ = socket.Close()
	}
	n.stack.Destroy()
	n.resolvers.Wait()
}

func destinationOf(id stack.TransportEndpointID) netip.AddrPort {
	ip, _ := netip.AddrFromSlice(id.LocalAddress.AsSlice())
	return netip.AddrPortFrom(ip, id.LocalPort)
}

// acceptTCP dials before it answers the SYN, so that a closed port looks closed.
func (n *netstack) acceptTCP(req *tcp.ForwarderRequest) {
	conns := n.cfg.Conns
	started := conns.Go(func(context.Context) {
		remote, err := n.cfg.Dial(conns.Running(), "tcp", destinationOf(req.ID()))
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

func (n *netstack) acceptUDP(req *udp.ForwarderRequest) bool {
	to := destinationOf(req.ID())
	if !to.Addr().IsGlobalUnicast() {
		return false
	}
	var queue waiter.Queue
	ep, err := req.CreateEndpoint(&queue)
	if err != nil {
		return false
	}
	ep.SocketOptions().SetReceiveBufferSize(udpBuffer, true)
	started := n.cfg.Conns.Go(func(context.Context) {
		n.cfg.Conns.ForwardDatagrams(gonet.NewUDPConn(&queue, ep), func(ctx context.Context) (net.Conn, error) { return n.cfg.Dial(ctx, "udp", to) })
	})
	if !started {
		ep.Close()
	}
	return started
}

func (n *netstack) startResolvers() error {
	addr := tcpip.FullAddress{NIC: nicID, Addr: tcpip.AddrFrom4(resolverIP.As4()), Port: dnsPort}
	if err := n.stack.AddProtocolAddress(nicID, tcpip.ProtocolAddress{Protocol: ipv4.ProtocolNumber, AddressWithPrefix: addr.Addr.WithPrefix()}, stack.AddressProperties{}); err != nil {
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
	for _, server := range []*dns.Server{{PacketConn: packets, Handler: n}, {Listener: listener, Handler: n}} {
		n.resolvers.Go(func() { _ = server.ActivateAndServe() }) // fails when its socket is closed
	}
	return nil
}

// ServeDNS implements [dns.Handler].
func (n *netstack) ServeDNS(w dns.ResponseWriter, query *dns.Msg) {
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
		err = syscall.ECONNRESET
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
