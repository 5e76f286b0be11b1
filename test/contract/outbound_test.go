package contract

import (
	"bytes"
	"errors"
	"io"
	"net"
	"net/netip"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/test/harness"
	"trivet/test/peersim"
)

// routedNetwork is what the cluster's description has clients route to it: the
// manager reaches it, and it is nobody's pod.
const routedNetwork = "alsoProxy: [127.77.0.0/16]\n"

// outward numbers addresses that no two cases share.
var outward atomic.Uint32

// from is a connection of a client to somewhere.
func from(to netip.AddrPort, p byte) peersim.Conn {
	c := visitor(false)
	c.To, c.Protocol = to, p
	return c
}

// unusedPod is the address of a pod that no node has reported.
func unusedPod() netip.AddrPort {
	n := outward.Add(1)
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 99, byte(n >> 8), byte(n)}), 8080)
}

// echo is a TCP server in the routed network that answers when its peer has
// half closed.
func (s *site) echo() netip.AddrPort {
	s.Helper()
	n := outward.Add(1)
	ln, err := net.Listen("tcp", netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 77, byte(n >> 8), byte(n)}), 0).String())
	s.must(err)
	done := make(chan struct{})
	s.Cleanup(func() {
		ln.Close()
		<-done
	})
	go func() {
		defer close(done)
		for {
			c, err := ln.Accept()
			if err != nil {
				return
			}
			b, err := io.ReadAll(c)
			if err == nil {
				_, _ = c.Write(append([]byte("heard "), b...))
			}
			c.Close()
		}
	}()
	return ln.Addr().(*net.TCPAddr).AddrPort()
}

// dialOut opens a client's connection into the cluster.
func (s *site) dialOut(sess *manager.SessionInfo, c peersim.Conn, timeout time.Duration) *peersim.Tunnel {
	s.Helper()
	t, err := peersim.OpenTunnel(s.ctx, s.client, peersim.Info{
		Latency: time.Second, DialTimeout: timeout, ConnID: c.ID(), Session: sess.GetSessionId(),
	}, "")
	s.must(err)
	s.Cleanup(t.Close)
	return t
}

// code is the next frame's; its body is as wanted.
func (s *site) code(t *peersim.Tunnel, code peersim.Code, body []byte) {
	s.Helper()
	f, err := t.Recv()
	s.must(err)
	if f.Code != code || !bytes.Equal(f.Body, body) {
		s.Fatalf("code %d with %.40q, want %d with %.40q", f.Code, f.Body, code, body)
	}
}

// rejected: DialReject, and then the end.
func (s *site) rejected(t *peersim.Tunnel) {
	s.Helper()
	s.code(t, peersim.DialReject, nil)
	if f, err := t.Recv(); err == nil {
		s.Errorf("code %d follows a rejected dial", f.Code)
	}
}

// exchanged: the other side hears and answers.
func (s *site) exchanged(t *peersim.Tunnel) {
	s.Helper()
	_, err := t.Write([]byte("words"))
	s.must(err)
	s.must(t.CloseSend())
	got, err := t.RecvData()
	s.must(err)
	if string(got) != "heard words" {
		s.Errorf("%q", got)
	}
	if b, err := t.RecvData(); !errors.Is(err, io.EOF) {
		s.Errorf("%q, %v; want the end", b, err)
	}
}

// dialler is an older agent that takes requests to dial.
type dialler struct {
	*site
	by   managersvc.ManagerClient
	sess *manager.SessionInfo
	asks chan *manager.DialRequest
}

func (s *site) dialler(at int, info *manager.AgentInfo) *dialler {
	s.Helper()
	d := &dialler{site: s, by: s.nodeAt(at), sess: s.arriveAgent(info), asks: make(chan *manager.DialRequest, 16)}
	dials := s.present(d.by, d.sess)
	go func() {
		for {
			req, err := dials.Recv()
			if err != nil {
				return // with the case
			}
			d.asks <- req
		}
	}()
	return d
}

// known waits until the case's server knows that the agent takes requests, which
// it may have to learn from another one: until then others dial.
func (d *dialler) known(sess *manager.SessionInfo, to netip.AddrPort) {
	d.Helper()
	for {
		probe := from(to, peersim.TCP)
		t := d.dialOut(sess, probe, outboundTime)
		over := make(chan struct{})
		go func() {
			defer close(over)
			_, _ = t.Recv()
		}()
		select {
		case <-d.asks:
			far, err := peersim.OpenTunnel(d.ctx, d.by, peersim.Info{ConnID: probe.ID(), Session: d.sess.GetSessionId()}, "")
			d.must(err)
			d.must(far.Send(peersim.Frame{Code: peersim.DialReject}))
			d.must(far.CloseSend())
			<-over
			return
		case <-over:
		}
	}
}

// joined answers the request for a connection, and is the agent's end.
func (d *dialler) joined(c peersim.Conn, timeout time.Duration) *peersim.Tunnel {
	d.Helper()
	var req *manager.DialRequest
	select {
	case req = <-d.asks:
	case <-d.ctx.Done():
		d.Fatal("the agent was not asked")
	}
	if !bytes.Equal(req.GetConnId(), c.ID()) || req.GetDialTimeout() != int64(timeout) || req.GetRoundtripLatency() != int64(time.Second) {
		d.Fatalf("asked for %v", req)
	}
	t, err := peersim.OpenTunnel(d.ctx, d.by, peersim.Info{ConnID: c.ID(), Session: d.sess.GetSessionId()}, "")
	d.must(err)
	d.Cleanup(t.Close)
	return t
}

// carried: what either end says arrives at the other.
func (s *site) carried(client, agent *peersim.Tunnel) {
	s.Helper()
	s.must(agent.Send(peersim.Frame{Code: peersim.DialOK}))
	s.code(client, peersim.DialOK, nil)
	_, err := client.Write([]byte("there"))
	s.must(err)
	s.code(agent, peersim.Normal, []byte("there"))
	s.must(client.CloseSend())
	if b, err := agent.RecvData(); !errors.Is(err, io.EOF) {
		s.Fatalf("%q, %v; want the end", b, err)
	}
	_, err = agent.Write([]byte("and back"))
	s.must(err)
	s.must(agent.CloseSend())
	s.code(client, peersim.Normal, []byte("and back"))
	if b, err := client.RecvData(); !errors.Is(err, io.EOF) {
		s.Errorf("%q, %v; want the end", b, err)
	}
}

// byAgents runs a case with the agent on this server and on another one.
func byAgents(run func(s *site, at int)) func(*site) {
	return func(s *site) {
		run(s, s.at)
		run(s, s.other())
	}
}

const outboundTime = 5 * time.Second

var outboundCases = []assertion{
	{"the manager dials, and a half close leaves the other direction open", func(s *site) {
		for _, info := range []*manager.ClientInfo{s.clientInfo(s.user("alice")), s.olderClientInfo()} {
			sess, err := s.client.ArriveAsClient(s.ctx, info)
			s.must(err)
			t := s.dialOut(sess, from(s.echo(), peersim.TCP), outboundTime)
			s.code(t, peersim.DialOK, nil)
			s.exchanged(t)
		}
	}},
	{"the manager dials for a client whose agents take no requests", func(s *site) {
		s.newer("web", 0)
		sess := s.arrive()
		s.present(s.client, sess)
		t := s.dialOut(sess, from(s.echo(), peersim.TCP), outboundTime)
		s.code(t, peersim.DialOK, nil)
		s.exchanged(t)
	}},
	{"the manager rejects what nobody listens on", func(s *site) {
		ln, err := net.Listen("tcp", "127.77.0.0:0")
		s.must(err)
		to := ln.Addr().(*net.TCPAddr).AddrPort()
		s.must(ln.Close())
		s.rejected(s.dialOut(s.arrive(), from(to, peersim.TCP), outboundTime))
	}},
	{"datagrams through the manager keep their bounds", func(s *site) {
		n := outward.Add(1)
		pc, err := net.ListenPacket("udp", netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 77, byte(n >> 8), byte(n)}), 0).String())
		s.must(err)
		s.Cleanup(func() { pc.Close() })
		t := s.dialOut(s.arrive(), from(pc.LocalAddr().(*net.UDPAddr).AddrPort(), peersim.UDP), outboundTime)
		s.code(t, peersim.DialOK, nil)
		buf := make([]byte, 1<<16)
		for _, size := range []int{1, 1472, 65507} {
			d := bytes.Repeat([]byte{byte(size)}, size)
			_, err := t.Write(d)
			s.must(err)
			s.must(pc.SetReadDeadline(time.Now().Add(patience)))
			k, peer, err := pc.ReadFrom(buf)
			s.must(err)
			if !bytes.Equal(buf[:k], d) {
				s.Fatalf("a datagram of %d bytes arrived with %d", size, k)
			}
			_, err = pc.WriteTo(d, peer)
			s.must(err)
			s.code(t, peersim.Normal, d)
		}
	}},
	{"a UDP connection on which nothing moves ends after a minute", func(s *site) {
		s.ctx = harness.Deadline(s, 2*patience)
		t := s.dialOut(s.arrive(), from(netip.MustParseAddrPort("127.77.0.1:9"), peersim.UDP), outboundTime)
		s.code(t, peersim.DialOK, nil)
		began := time.Now()
		s.code(t, peersim.Disconnect, nil)
		if took := time.Since(began); took < 59*time.Second { // it began before we heard of it
			s.Errorf("it ended after %s", took)
		}
	}},
	{"what is neither a pod nor routed is rejected", func(s *site) {
		sess := s.arrive()
		for _, to := range []string{"127.78.0.1:80", "169.254.169.254:80", "192.0.2.1:443", "0.0.0.0:80", "224.0.0.1:53", "[::1]:7401", "127.77.0.1:0"} {
			c := from(netip.MustParseAddrPort(to), peersim.TCP)
			if c.To.Addr().IsLoopback() {
				// An answer, as far as anybody can tell, that nobody waits for.
				t := s.dialOut(sess, c, outboundTime)
				_, err := t.Recv()
				s.wantsCode(err, codes.FailedPrecondition)
				continue
			}
			s.rejected(s.dialOut(sess, c, outboundTime))
		}
	}},
	{"the agent of the pod that is meant dials", byAgents(func(s *site, at int) {
		info := s.olderAgent("web", 0)
		to := unusedPod()
		info.PodIp = to.Addr().String()
		d := s.dialler(at, info)
		sess, c := s.arrive(), from(to, peersim.TCP)
		d.known(sess, to)
		s.carried(s.dialOut(sess, c, outboundTime), d.joined(c, outboundTime))
		_, err := s.node.Depart(s.ctx, d.sess)
		s.must(err)
	})},
	{"else an agent of what the client intercepts", byAgents(func(s *site, at int) {
		d := s.dialler(at, s.olderAgent("web", 0))
		other := s.dialler(at, s.olderAgent("db", 0))
		sess := s.arrive()
		s.present(s.client, sess)
		s.create(sess, s.spec("one", "web"))
		to := unusedPod()
		d.known(sess, to)
		c := from(to, peersim.TCP)
		s.carried(s.dialOut(sess, c, outboundTime), d.joined(c, outboundTime))
		for _, done := range []*manager.SessionInfo{d.sess, other.sess} {
			_, err := s.node.Depart(s.ctx, done)
			s.must(err)
		}
		_, err := s.client.Depart(s.ctx, sess)
		s.must(err)
	})},
	{"else an agent of the client's namespace", byAgents(func(s *site, at int) {
		d := s.dialler(at, s.olderAgent("db", 0))
		sess, to := s.arrive(), netip.MustParseAddrPort("127.77.0.1:80")
		d.known(sess, to)
		c := from(to, peersim.TCP)
		s.carried(s.dialOut(sess, c, outboundTime), d.joined(c, outboundTime))
		_, err := s.node.Depart(s.ctx, d.sess)
		s.must(err)
	})},
	{"not one of another namespace", func(s *site) {
		s.dialler(s.at, s.olderAgent("db", 0))
		info := s.clientInfo(s.user("alice"))
		info.Namespace = "elsewhere"
		sess, err := s.client.ArriveAsClient(s.ctx, info)
		s.must(err)
		t := s.dialOut(sess, from(s.echo(), peersim.TCP), outboundTime)
		s.code(t, peersim.DialOK, nil)
		s.exchanged(t)
	}},
	{"an agent's rejection reaches the client", byAgents(func(s *site, at int) {
		info := s.olderAgent("web", 0)
		to := unusedPod()
		info.PodIp = to.Addr().String()
		d := s.dialler(at, info)
		sess, c := s.arrive(), from(to, peersim.TCP)
		d.known(sess, to)
		t := s.dialOut(sess, c, outboundTime)
		far := d.joined(c, outboundTime)
		s.must(far.Send(peersim.Frame{Code: peersim.DialReject}))
		s.must(far.CloseSend())
		s.rejected(t)
		_, err := s.node.Depart(s.ctx, d.sess)
		s.must(err)
	})},
	{"an agent that is asked and does not answer", func(s *site) {
		info := s.olderAgent("web", 0)
		to := unusedPod()
		info.PodIp = to.Addr().String()
		d, sess := s.dialler(s.other(), info), s.arrive()
		d.known(sess, to)
		_, err := s.dialOut(sess, from(to, peersim.TCP), 10*time.Millisecond).Recv()
		s.wantsCode(err, codes.DeadlineExceeded)
		if !strings.Contains(err.Error(), "timeout while establishing bidipipe") {
			s.Error(err)
		}
	}},
	{"an agent may answer on another server than it was asked on", func(s *site) {
		info := s.olderAgent("web", 0)
		to := unusedPod()
		info.PodIp = to.Addr().String()
		d := s.dialler(s.at, info)
		d.by = s.nodeAt(s.other())
		sess, c := s.arrive(), from(to, peersim.TCP)
		d.known(sess, to)
		s.carried(s.dialOut(sess, c, outboundTime), d.joined(c, outboundTime))
	}},
	{"an older agent and an older client of their own accord", func(s *site) {
		s.older("web", 0)
		c := s.olderClient(s.other(), s.user("alice"))
		s.await(c.Record, 0, peersim.Is(peersim.Ready))
		for {
			t, err := c.DialOut(s.ctx, from(netip.MustParseAddrPort("127.77.0.1:80"), peersim.TCP))
			s.must(err)
			s.Cleanup(t.Close)
			f, err := t.Recv()
			s.must(err)
			if f.Code == peersim.DialReject {
				continue // the manager dialled: the agent has yet to say that it takes requests
			}
			_, err = t.Write([]byte("echo"))
			s.must(err)
			s.code(t, peersim.Normal, []byte("echo"))
			return
		}
	}},
	{"an answer that comes when nobody waits any more is no connection of its own", func(s *site) {
		g := s.ground(s.at)
		c := visitor(false)
		c.To = netip.MustParseAddrPort("127.77.0.1:80")
		t := g.visit(c)
		g.asked(c)
		t.Close()
		// Until the manager has noticed, the answer is joined and ends with the
		// visitor's end.
		for {
			late := g.answer(c)
			f, err := late.Recv()
			switch {
			case status.Code(err) == codes.FailedPrecondition:
				return
			case err == nil && f.Code != peersim.Disconnect:
				s.Fatalf("somebody answers with code %d", f.Code)
			}
			late.Close()
		}
	}},
}
