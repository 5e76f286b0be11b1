package client

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"net/netip"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/test/fakemanager"
	"trivet/tunnel"
	"trivet/tunnel/compat"
)

// connID returns the ID of a TCP connection from sourcePort to target.
func connID(t *testing.T, sourcePort int, target string) []byte {
	t.Helper()
	id, err := tunnel.NewConnID(tunnel.TCP, netip.AddrPortFrom(netip.MustParseAddr("10.0.0.5"), uint16(sourcePort)), netip.MustParseAddrPort(target))
	if err != nil {
		t.Fatal(err)
	}
	return id.Bytes()
}

// A localProcess passes each connection that it accepts to the test.
type localProcess struct {
	lis   net.Listener
	conns chan net.Conn
}

func listenLocal(t *testing.T, addr string) *localProcess {
	t.Helper()
	lis, err := net.Listen("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	l := &localProcess{lis: lis, conns: make(chan net.Conn, 1024)}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			c, err := lis.Accept()
			if err != nil {
				return
			}
			l.conns <- c
		}
	}()
	t.Cleanup(func() { _ = lis.Close(); <-done })
	return l
}

func (l *localProcess) addr() string { return l.lis.Addr().String() }
func (l *localProcess) port() int    { return l.lis.Addr().(*net.TCPAddr).Port }

func interceptTo(t *testing.T, s *Session, port int, change ...func(*InterceptSpec)) *Intercept {
	t.Helper()
	sp := testSpec()
	sp.LocalPort = port
	for _, c := range change {
		c(&sp)
	}
	it, err := s.Intercept(t.Context(), sp)
	if err != nil {
		t.Fatal(err)
	}
	awaitEvent(t, s, EventActive)
	return it
}

// recvCode returns the code of the client's next frame.
func recvCode(t *testing.T, tun *fakemanager.Tunnel) compat.Code {
	t.Helper()
	m, err := tun.Stream.Recv()
	if err != nil {
		t.Fatalf("tunnel ended: %v", err)
	}
	f, err := compat.ParseFrame(m.GetPayload())
	if err != nil {
		t.Fatal(err)
	}
	return f.Code
}

func TestConnectionReachesTheLocalProcess(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 2)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	l := listenLocal(t, "127.0.0.1:0")
	interceptTo(t, s, l.port())
	id := connID(t, 40000, l.addr())
	f.Dial("s1", id)
	tun := receive(t, "a tunnel", f.Tunnels)
	if !bytes.Equal(tun.Info.ConnID.Bytes(), id) || tun.Info.SessionID != s.ID() || tun.Info.DialTimeout != 5*time.Second {
		t.Errorf("StreamInfo = %+v", tun.Info)
	}
	if c := recvCode(t, tun); c != compat.CodeDialOK {
		t.Fatalf("first frame = %s, want DialOK", c)
	}
	conn := receive(t, "a local connection", l.conns)
	e := awaitEvent(t, s, EventConnection)
	if e.From.String() != "10.0.0.5:40000" || e.Intercept != "api" {
		t.Errorf("unexpected event %+v", e)
	}

	// Send 1 MiB in each direction, each followed by a half close.
	data := make([]byte, 1<<20)
	_, _ = rand.Read(data)
	go func() {
		for part := data; len(part) > 0; part = part[min(len(part), 10_000):] {
			if tun.Stream.Send(compat.NewNormal(part[:min(len(part), 10_000)])) != nil {
				return
			}
		}
		_ = tun.Stream.Send(compat.NewCloseSend())
	}()
	got, err := io.ReadAll(conn)
	if err != nil || !bytes.Equal(got, data) {
		t.Fatalf("local process read %d bytes, %v", len(got), err)
	}
	go func() {
		_, _ = conn.Write(data)
		_ = conn.(*net.TCPConn).CloseWrite()
	}()
	var back []byte
	for {
		m, err := tun.Stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		back = append(back, m.GetPayload()[1:]...)
	}
	if !bytes.Equal(back, data) {
		t.Errorf("downstream received %d bytes that differ from those sent", len(back))
	}
	tun.End <- nil
	e = awaitEvent(t, s, EventClosed)
	if e.BytesIn != 1<<20 || e.BytesOut != 1<<20 || e.Err != nil || e.ID != 1 {
		t.Errorf("unexpected event %+v", e)
	}
	_ = conn.Close()
	if st := s.Stats(); st.Opened != 1 || st.Open != 0 || st.BytesIn != 1<<20 || st.BytesOut != 1<<20 {
		t.Errorf("unexpected stats %+v", st)
	}
}

func TestNoTCPListener(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	l := listenLocal(t, "127.0.0.1:0")
	_ = l.lis.Close()
	interceptTo(t, s, l.port())
	f.Dial("s1", connID(t, 1, l.addr()))
	tun := receive(t, "a tunnel", f.Tunnels)
	if c := recvCode(t, tun); c != compat.CodeDialReject {
		t.Errorf("frame = %s, want DialReject", c)
	}
	if _, err := tun.Stream.Recv(); !errors.Is(err, io.EOF) {
		t.Errorf("after DialReject: %v, want a half close", err)
	}
	tun.End <- nil
	e := awaitEvent(t, s, EventRefused)
	if e.Message != "nothing is listening on "+l.addr() || e.Hint == "" {
		t.Errorf("unexpected event %+v", e)
	}
	if st := s.Stats(); st.Refused != 1 {
		t.Errorf("unexpected stats %+v", st)
	}
}

// A UDP dial always succeeds, so the closed port shows only after a datagram is
// sent.
func TestNoUDPListener(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	free, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	target := free.LocalAddr().(*net.UDPAddr).AddrPort()
	free.Close()
	interceptTo(t, s, 1, func(sp *InterceptSpec) {
		sp.ExtraPorts = []PortMapping{{Local: int(target.Port()), Remote: "dns/UDP"}}
	})
	id, err := tunnel.NewConnID(tunnel.UDP, netip.MustParseAddrPort("10.0.0.5:40000"), target)
	if err != nil {
		t.Fatal(err)
	}
	f.Dial("s1", id.Bytes())
	tun := receive(t, "a tunnel", f.Tunnels)
	if c := recvCode(t, tun); c != compat.CodeDialOK {
		t.Fatalf("first frame = %s, want DialOK", c)
	}
	if err := tun.Stream.Send(compat.NewNormal([]byte("who?"))); err != nil {
		t.Fatal(err)
	}
	if c := recvCode(t, tun); c != compat.CodeDisconnect {
		t.Errorf("next frame = %s, want Disconnect", c)
	}
	tun.End <- nil
	e := awaitEvent(t, s, EventRefused)
	if e.Message != "nothing is listening on "+target.String() || e.Hint == "" || e.From != id.Source() {
		t.Errorf("unexpected event %+v", e)
	}
	if e := awaitEvent(t, s, EventClosed); e.Message != "" {
		t.Errorf("EventClosed repeats the error: %+v", e)
	}
}

func TestOnlyInterceptTargetsAreDialed(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	mine, other := listenLocal(t, "127.0.0.1:0"), listenLocal(t, "127.0.0.1:0")
	it := interceptTo(t, s, mine.port())
	refuse := func(id []byte) {
		t.Helper()
		f.Dial("s1", id)
		tun := receive(t, "a tunnel", f.Tunnels)
		if c := recvCode(t, tun); c != compat.CodeDialReject {
			t.Errorf("frame = %s, want DialReject", c)
		}
		tun.End <- nil
		awaitEvent(t, s, EventRefused)
	}
	refuse(connID(t, 1, other.addr()))
	udp, err := tunnel.NewConnID(tunnel.UDP, netip.MustParseAddrPort("10.0.0.5:1"), netip.MustParseAddrPort(mine.addr()))
	if err != nil {
		t.Fatal(err)
	}
	refuse(udp.Bytes())
	// A closed intercept no longer allows dials.
	if err := it.Close(t.Context()); err != nil {
		t.Fatal(err)
	}
	refuse(connID(t, 2, mine.addr()))
	if st := s.Stats(); st.Unmatched != 3 || st.Opened != 0 {
		t.Errorf("stats = %+v, want 3 unmatched", st)
	}
	select {
	case <-other.conns:
		t.Error("dialed a port that no intercept targets")
	case <-mine.conns:
		t.Error("dialed the port of a closed intercept")
	default:
	}
}

func TestMalformedConnectionIDsAreIgnoredAndCounted(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	l := listenLocal(t, "127.0.0.1:0")
	interceptTo(t, s, l.port())
	good := connID(t, 7, l.addr())
	badProtocol := bytes.Clone(good)
	badProtocol[12] = 1
	for _, id := range [][]byte{nil, {}, good[:12], append(bytes.Clone(good), 6), make([]byte, 4096), badProtocol} {
		f.Dial("s1", id)
	}
	f.Dial("s1", good) // the stream must still work
	tun := receive(t, "a tunnel", f.Tunnels)
	if c := recvCode(t, tun); c != compat.CodeDialOK {
		t.Errorf("frame = %s, want DialOK", c)
	}
	if st := s.Stats(); st.Malformed != 6 {
		t.Errorf("malformed = %d, want 6", st.Malformed)
	}
	tun.End <- nil
}

func TestDialsInProgressAreBounded(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()), func(o *SessionOptions) { o.MaxQueued = 4 })
	awaitEvent(t, s, EventConnected)
	l := listenLocal(t, "127.0.0.1:0")
	_ = l.lis.Close()
	// With no listener and a long StartGrace, every dial stays in progress.
	interceptTo(t, s, l.port(), func(sp *InterceptSpec) { sp.StartGrace = time.Hour })
	const total = DefaultMaxDials + 100
	for i := range total {
		f.Dial("s1", connID(t, i+1, l.addr()))
	}
	var tunnels []*fakemanager.Tunnel
	for range DefaultMaxDials {
		tunnels = append(tunnels, receive(t, "a tunnel", f.Tunnels))
	}
	select {
	case <-f.Tunnels:
		t.Fatalf("more than %d dials are in progress", DefaultMaxDials)
	case <-time.After(50 * time.Millisecond): // there is no event for a dial that does not start
	}
	if n := len(s.forwarder.slots); n != DefaultMaxDials {
		t.Errorf("%d slots are taken, want %d", n, DefaultMaxDials)
	}
	// Once the process listens, both the active and the queued dials succeed.
	l2 := listenLocal(t, l.addr())
	for len(tunnels) < total {
		tunnels = append(tunnels, receive(t, "a tunnel", f.Tunnels))
	}
	for _, tun := range tunnels {
		if c := recvCode(t, tun); c != compat.CodeDialOK {
			t.Fatalf("frame = %s, want DialOK", c)
		}
		_ = receive(t, "a local connection", l2.conns).Close()
		tun.End <- nil
	}
}

func TestOpenConnectionsAreBounded(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()), func(o *SessionOptions) { o.MaxConns = 2 })
	awaitEvent(t, s, EventConnected)
	l := listenLocal(t, "127.0.0.1:0")
	interceptTo(t, s, l.port())
	for i, want := range []compat.Code{compat.CodeDialOK, compat.CodeDialOK, compat.CodeDialReject} {
		f.Dial("s1", connID(t, i+1, l.addr()))
		tun := receive(t, "a tunnel", f.Tunnels)
		if c := recvCode(t, tun); c != want {
			t.Errorf("connection %d: %s, want %s", i+1, c, want)
		}
		if want == compat.CodeDialOK {
			awaitEvent(t, s, EventConnection)
		}
		defer func() { tun.End <- nil }()
	}
}

func TestDuplicateDialRequest(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	l := listenLocal(t, "127.0.0.1:0")
	_ = l.lis.Close()
	interceptTo(t, s, l.port(), func(sp *InterceptSpec) { sp.StartGrace = time.Hour })
	id := connID(t, 1, l.addr())
	f.Dial("s1", id)
	first := receive(t, "a tunnel", f.Tunnels)
	f.Dial("s1", id) // while the first is in progress
	f.Dial("s1", connID(t, 2, l.addr()))
	second := receive(t, "a tunnel", f.Tunnels)
	if second.Info.ConnID == first.Info.ConnID {
		t.Error("duplicate request opened a second tunnel")
	}
	if st := s.Stats(); st.Duplicate != 1 {
		t.Errorf("duplicates = %d, want 1", st.Duplicate)
	}
	first.End <- nil
	second.End <- nil
}

func TestBrokenTunnelResetsConnection(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	l := listenLocal(t, "127.0.0.1:0")
	interceptTo(t, s, l.port())
	f.Dial("s1", connID(t, 1, l.addr()))
	tun := receive(t, "a tunnel", f.Tunnels)
	if c := recvCode(t, tun); c != compat.CodeDialOK {
		t.Fatalf("frame = %s, want DialOK", c)
	}
	tun.End <- errs.New(codes.DeadlineExceeded, "TOO_LATE", "timeout while establishing bidipipe")
	e := awaitEvent(t, s, EventClosed)
	if e.Err == nil {
		t.Errorf("event = %+v, want one with the cause", e)
	}
	conn := receive(t, "a local connection", l.conns)
	if _, err := conn.Read(make([]byte, 1)); err == nil || errors.Is(err, io.EOF) {
		t.Errorf("local Read() = %v, want a reset to signal truncation", err)
	}
}

func TestClosingTheSessionEndsItsConnections(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	l := listenLocal(t, "127.0.0.1:0")
	interceptTo(t, s, l.port())
	f.Dial("s1", connID(t, 1, l.addr()))
	tun := receive(t, "a tunnel", f.Tunnels)
	if c := recvCode(t, tun); c != compat.CodeDialOK {
		t.Fatalf("frame = %s, want DialOK", c)
	}
	closed := make(chan error, 1)
	go func() { closed <- s.Close(t.Context()) }()
	if c := recvCode(t, tun); c != compat.CodeDisconnect {
		t.Errorf("frame = %s, want Disconnect", c)
	}
	tun.End <- nil
	if err := receive(t, "Close", closed); err != nil {
		t.Error(err)
	}
	conn := receive(t, "a local connection", l.conns)
	if _, err := conn.Read(make([]byte, 1)); err == nil {
		t.Error("the local connection is still open")
	}
}

func TestCheckListener(t *testing.T) {
	t.Parallel()
	l := listenLocal(t, "127.0.0.1:0")
	sp := testSpec()
	sp.LocalPort = l.port()
	if err := CheckListener(t.Context(), sp); err != nil {
		t.Errorf("CheckListener() with a listener = %v", err)
	}
	_ = l.lis.Close()
	err := CheckListener(t.Context(), sp)
	if e := errs.From(err); e.Reason != ReasonNoListener || e.Hint == "" {
		t.Errorf("CheckListener() without a listener = %v with hint %q", err, e.Hint)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Millisecond)
	defer cancel()
	if err := AwaitListener(ctx, sp); errs.Reason(err) != ReasonNoListener {
		t.Errorf("AwaitListener() without a listener = %v, want NO_LISTENER", err)
	}
	waited := make(chan error, 1)
	go func() { waited <- AwaitListener(t.Context(), sp) }()
	listenLocal(t, l.addr())
	if err := receive(t, "AwaitListener to return", waited); err != nil {
		t.Error(err)
	}
}
