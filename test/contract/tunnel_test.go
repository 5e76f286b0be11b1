//go:build e2e

package contract

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/test/kit/peersim"
)

// connSeq makes connection IDs unique across cases.
var connSeq atomic.Uint32

// inboundConn returns a connection with a unique source address.
func inboundConn(v6 bool) peersim.Conn {
	n := connSeq.Add(1)
	c := peersim.Conn{
		From: netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 200, byte(n >> 8), byte(n)}), 40000),
		To:   netip.MustParseAddrPort("127.0.0.1:9090"), Protocol: peersim.TCP,
	}
	if v6 {
		c.From = netip.AddrPortFrom(netip.AddrFrom16([16]byte{0: 0xfd, 14: byte(n >> 8), 15: byte(n)}), 40000)
	}
	return c
}

// tunnelFixture is a client with an active intercept that a legacy agent serves.
type tunnelFixture struct {
	*pair
	dials grpc.ServerStreamingClient[manager.DialRequest]
	// owner is the client's connection, possibly to a different server than the
	// agent's.
	owner managersvc.ManagerClient
	id    string
}

func (f *fixture) newTunnelFixture(ownerAt int) *tunnelFixture {
	f.Helper()
	tf := &tunnelFixture{pair: &pair{fixture: f, info: f.legacyAgent("web", 0), sess: f.arrive()}, owner: f.clientAt(ownerAt, f.user("alice"))}
	tf.agent = f.arriveAgent(tf.info)
	tf.dials = f.watchDial(tf.owner, tf.sess)
	tf.id = f.create(tf.sess, f.spec("one", "web")).GetId()
	f.approve(tf.agent, tf.id, tf.info.GetPodIp())
	return tf
}

// openAgentEnd opens the agent's end of the tunnel for c.
func (tf *tunnelFixture) openAgentEnd(c peersim.Conn) *peersim.Tunnel {
	tf.Helper()
	t, err := peersim.OpenTunnel(tf.ctx, tf.node, peersim.Info{
		Latency: time.Second, DialTimeout: 5 * time.Second, ConnID: c.ID(), Session: tf.agent.GetSessionId(),
	}, tf.sess.GetSessionId())
	tf.must(err)
	return t
}

// wantDial returns the next dial request, which must be for c.
func (tf *tunnelFixture) wantDial(c peersim.Conn) *manager.DialRequest {
	tf.Helper()
	req := recv(tf.fixture, tf.dials)
	if !bytes.Equal(req.GetConnId(), c.ID()) {
		tf.Fatalf("dial request for %x, want %x", req.GetConnId(), c.ID())
	}
	return req
}

// openClientEnd opens the client's end of the tunnel for c.
func (tf *tunnelFixture) openClientEnd(c peersim.Conn) *peersim.Tunnel {
	tf.Helper()
	t, err := peersim.OpenTunnel(tf.ctx, tf.owner, peersim.Info{ConnID: c.ID(), Session: tf.sess.GetSessionId()}, "")
	tf.must(err)
	return t
}

// establish opens a tunnel for c and returns the agent's and the client's ends.
func (tf *tunnelFixture) establish(c peersim.Conn) (up, down *peersim.Tunnel) {
	tf.Helper()
	up = tf.openAgentEnd(c)
	tf.wantDial(c)
	down = tf.openClientEnd(c)
	tf.must(down.Send(peersim.Frame{Code: peersim.DialOK}))
	tf.wantFrame(up, peersim.DialOK, nil)
	return up, down
}

// wantEOF checks that t receives CloseSend or the end of the stream.
func (tf *tunnelFixture) wantEOF(t *peersim.Tunnel) {
	tf.Helper()
	if b, err := t.RecvData(); !errors.Is(err, io.EOF) {
		tf.Fatalf("RecvData() = %.40q, %v; want EOF", b, err)
	}
}

// openRawTunnel opens a Tunnel stream and sends payloads verbatim.
func (f *fixture) openRawTunnel(payloads ...[]byte) grpc.BidiStreamingClient[manager.TunnelMessage, manager.TunnelMessage] {
	f.Helper()
	stream, err := f.client.Tunnel(f.ctx)
	f.must(err)
	for _, p := range payloads {
		if err := stream.Send(&manager.TunnelMessage{Payload: p}); err != nil && !errors.Is(err, io.EOF) {
			f.Fatal(err)
		}
	}
	return stream
}

// handshakeRejected returns a case in which the first message fails the handshake
// with text.
func handshakeRejected(text string, first func(*fixture) []byte) func(*fixture) {
	return func(f *fixture) {
		stream := f.openRawTunnel(first(f))
		for {
			_, err := stream.Recv()
			if err == nil {
				continue
			}
			f.wantCode(err, codes.FailedPrecondition)
			if text != "" && !strings.Contains(err.Error(), text) {
				f.Errorf("error = %v, want it to contain %q", err, text)
			}
			return
		}
	}
}

func encodeFrame(frame peersim.Frame) []byte { return append([]byte{byte(frame.Code)}, frame.Body...) }

// withTunnelFixture runs a case with the client on the server under test and on
// another server.
func withTunnelFixture(run func(*tunnelFixture)) func(*fixture) {
	return func(f *fixture) {
		for _, server := range []int{f.server, f.otherServer()} {
			tf := f.newTunnelFixture(server)
			run(tf)
			_, err := f.node.Depart(f.ctx, tf.agent)
			f.must(err)
			_, err = f.client.Depart(f.ctx, tf.sess)
			f.must(err)
		}
	}
}

var tunnelCases = []testCase{
	{"handshake returns StreamOK with a version", withTunnelFixture(func(tf *tunnelFixture) {
		c := inboundConn(false)
		t := tf.openAgentEnd(c)
		defer t.Close()
		if !bytes.Equal(t.Peer, []byte{2}) {
			tf.Errorf("version = %x, want 02", t.Peer)
		}
		tf.wantDial(c)
	})},
	{"first message is not StreamInfo", handshakeRejected("failed to connect stream: initial message was not StreamInfo", func(*fixture) []byte {
		return []byte("\x00data")
	})},
	{"truncated StreamInfo", handshakeRejected("failed to connect stream: malformed Connect message", func(f *fixture) []byte {
		frame := encodeFrame(peersim.Info{Version: 2, ConnID: inboundConn(false).ID(), Session: f.arrive().GetSessionId()}.Frame())
		return frame[:len(frame)-3]
	})},
	{"invalid connection ID length", handshakeRejected("failed to connect stream", func(f *fixture) []byte {
		return encodeFrame(peersim.Info{Version: 2, ConnID: make([]byte, 14), Session: f.arrive().GetSessionId()}.Frame())
	})},
	{"empty first message", handshakeRejected("failed to connect stream", func(*fixture) []byte { return nil })},
	{"unknown session", func(f *fixture) {
		for _, id := range []string{"none", "agent:none"} {
			_, err := peersim.OpenTunnel(f.ctx, f.client, peersim.Info{ConnID: inboundConn(false).ID(), Session: id}, "")
			if err == nil {
				// The server may complete the handshake before it checks the session.
				var t *peersim.Tunnel
				t, err = peersim.OpenTunnel(f.ctx, f.client, peersim.Info{ConnID: inboundConn(false).ID(), Session: id}, "")
				f.must(err)
				_, err = t.Recv()
			}
			f.wantCode(err, codes.NotFound)
		}
	}},
	{"agent's second message must name the client", func(f *fixture) {
		tf := f.newTunnelFixture(f.server)
		t, err := peersim.OpenTunnel(f.ctx, f.node, peersim.Info{ConnID: inboundConn(false).ID(), Session: tf.agent.GetSessionId()}, "")
		f.must(err)
		f.must(t.Send(peersim.Frame{Code: peersim.Normal, Body: []byte("data")}))
		_, err = t.Recv()
		f.wantCode(err, codes.FailedPrecondition)
	}},
	{"unknown client session", func(f *fixture) {
		tf := f.newTunnelFixture(f.server)
		t, err := peersim.OpenTunnel(f.ctx, f.node, peersim.Info{ConnID: inboundConn(false).ID(), Session: tf.agent.GetSessionId()}, "none")
		f.must(err)
		_, err = t.Recv()
		f.wantCode(err, codes.Canceled)
		if !strings.Contains(err.Error(), "session cancelled") {
			f.Error(err)
		}
	}},
	{"unresponsive client times out", func(f *fixture) {
		tf := f.newTunnelFixture(f.otherServer())
		c := inboundConn(false)
		t, err := peersim.OpenTunnel(f.ctx, f.node, peersim.Info{
			DialTimeout: 10 * time.Millisecond, ConnID: c.ID(), Session: tf.agent.GetSessionId(),
		}, tf.sess.GetSessionId())
		f.must(err)
		tf.wantDial(c)
		_, err = t.Recv()
		f.wantCode(err, codes.DeadlineExceeded)
		if !strings.Contains(err.Error(), "timeout while establishing bidipipe") {
			f.Error(err)
		}
	}},
	{"dial request carries the connection ID, latency and timeout", withTunnelFixture(func(tf *tunnelFixture) {
		for _, v6 := range []bool{false, true} {
			c := inboundConn(v6)
			t := tf.openAgentEnd(c)
			if req := tf.wantDial(c); req.GetDialTimeout() != int64(5*time.Second) || req.GetRoundtripLatency() != int64(time.Second) {
				tf.Errorf("unexpected dial request: %v", req)
			}
			t.Close()
		}
	})},
	{"data sent before DialOK is delivered", withTunnelFixture(func(tf *tunnelFixture) {
		c := inboundConn(false)
		up := tf.openAgentEnd(c)
		_, err := up.Write([]byte("early"))
		tf.must(err)
		tf.wantDial(c)
		down := tf.openClientEnd(c)
		tf.wantFrame(down, peersim.Normal, []byte("early"))
		tf.must(down.Send(peersim.Frame{Code: peersim.DialOK}))
		tf.wantFrame(up, peersim.DialOK, nil)
		up.Close()
		down.Close()
	})},
	{"DialReject is forwarded", withTunnelFixture(func(tf *tunnelFixture) {
		c := inboundConn(false)
		up := tf.openAgentEnd(c)
		tf.wantDial(c)
		down := tf.openClientEnd(c)
		tf.must(down.Send(peersim.Frame{Code: peersim.DialReject}))
		tf.must(down.CloseSend())
		tf.wantFrame(up, peersim.DialReject, nil)
		up.Close()
	})},
	{"either side's half close leaves the other direction open", withTunnelFixture(func(tf *tunnelFixture) {
		for _, agentFirst := range []bool{true, false} {
			up, down := tf.establish(inboundConn(false))
			first, second := up, down
			if !agentFirst {
				first, second = down, up
			}
			_, err := first.Write([]byte("request"))
			tf.must(err)
			tf.must(first.CloseSend())
			tf.wantFrame(second, peersim.Normal, []byte("request"))
			tf.wantEOF(second)
			_, err = second.Write([]byte("response"))
			tf.must(err)
			tf.must(second.CloseSend())
			tf.wantFrame(first, peersim.Normal, []byte("response"))
			tf.wantEOF(first)
		}
	})},
	{"Disconnect is forwarded", withTunnelFixture(func(tf *tunnelFixture) {
		up, down := tf.establish(inboundConn(false))
		tf.must(up.Send(peersim.Frame{Code: peersim.Disconnect}))
		tf.wantFrame(down, peersim.Disconnect, nil)
	})},
	{"unknown codes and keepalives are forwarded", withTunnelFixture(func(tf *tunnelFixture) {
		up, down := tf.establish(inboundConn(false))
		for _, frame := range []peersim.Frame{{Code: peersim.KeepAlive}, {Code: 77, Body: []byte("new")}, {Code: peersim.Normal, Body: []byte("x")}} {
			tf.must(up.Send(frame))
			tf.wantFrame(down, frame.Code, frame.Body)
			tf.must(down.Send(frame))
			tf.wantFrame(up, frame.Code, frame.Body)
		}
		up.Close()
		down.Close()
	})},
	{"maximum-size message is forwarded intact", withTunnelFixture(func(tf *tunnelFixture) {
		up, down := tf.establish(inboundConn(false))
		big := bytes.Repeat([]byte{0xa5}, 1<<20)
		_, err := up.Write(big)
		tf.must(err)
		tf.wantFrame(down, peersim.Normal, big)
		up.Close()
		down.Close()
	})},
	{"datagram boundaries are preserved", func(f *fixture) {
		tf := f.newTunnelFixture(f.otherServer())
		c := inboundConn(false)
		c.Protocol = peersim.UDP
		up, down := tf.establish(c)
		for _, size := range []int{1, 1472, 65507} {
			d := bytes.Repeat([]byte{byte(size)}, size)
			_, err := up.Write(d)
			f.must(err)
			tf.wantFrame(down, peersim.Normal, d)
			_, err = down.Write(d)
			f.must(err)
			tf.wantFrame(up, peersim.Normal, d)
		}
	}},
	{"concurrent connections are isolated", func(f *fixture) {
		tf := f.newTunnelFixture(f.otherServer())
		type wantStreamEnd struct{ up, down *peersim.Tunnel }
		var all []wantStreamEnd
		for range 16 {
			up, down := tf.establish(inboundConn(false))
			all = append(all, wantStreamEnd{up, down})
		}
		for i, e := range all {
			_, err := e.up.Write(fmt.Appendf(nil, "to %d", i))
			f.must(err)
			_, err = e.down.Write(fmt.Appendf(nil, "from %d", i))
			f.must(err)
		}
		for i, e := range all {
			tf.wantFrame(e.down, peersim.Normal, fmt.Appendf(nil, "to %d", i))
			tf.wantFrame(e.up, peersim.Normal, fmt.Appendf(nil, "from %d", i))
		}
	}},
	{"messages arrive intact and in order in both directions", withTunnelFixture(func(tf *tunnelFixture) {
		up, down := tf.establish(inboundConn(false))
		message := func(i int) []byte {
			m := make([]byte, 4096)
			for j := range m {
				m[j] = byte(i + j)
			}
			return m
		}
		for _, e := range [][2]*peersim.Tunnel{{up, down}, {down, up}} {
			sent := make(chan error, 1)
			go func() {
				for i := range 100 {
					if _, err := e[0].Write(message(i)); err != nil {
						sent <- err
						return
					}
				}
				sent <- e[0].CloseSend()
			}()
			for i := range 100 {
				tf.wantFrame(e[1], peersim.Normal, message(i))
			}
			tf.wantEOF(e[1])
			tf.must(<-sent)
		}
	})},
	{"closing the client's end closes the agent's end", func(f *fixture) {
		tf := f.newTunnelFixture(f.otherServer())
		up, down := tf.establish(inboundConn(false))
		down.Close()
		for {
			if _, err := up.Recv(); err != nil {
				break
			}
		}
	}},
	{"WatchDial with an unknown session", func(f *fixture) {
		stream, err := f.client.WatchDial(f.ctx, sessionWithID("none"))
		f.wantStatus(firstRecvErr(f, stream, err), codes.NotFound, `session "none" not found`)
	}},
}
