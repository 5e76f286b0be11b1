package upstream

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/tunnel"
)

// testTimeout bounds waits for expected events.
const testTimeout = time.Minute

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// Fixed HTTP/2 windows, as in production. The connection window exceeds the sum of
// the stream windows that any test stalls.
const (
	streamWindow   = 256 << 10
	testConnWindow = 16 << 20
)

// tunnelService implements only Manager.Tunnel.
type tunnelService struct {
	managersvc.UnimplementedManagerServer
	handle func(managersvc.Manager_TunnelServer) error
}

func (s tunnelService) Tunnel(t managersvc.Manager_TunnelServer) error { return s.handle(t) }

// eachCodec runs f with Codec on neither side, both sides and the server only.
func eachCodec(t *testing.T, f func(t *testing.T, c codecs)) {
	for name, c := range map[string]codecs{
		"default codec":   {},
		"zero-copy codec": {server: true, client: true},
		"mixed codecs":    {server: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f(t, c)
		})
	}
}

type codecs struct{ server, client bool }

// serve starts a server and returns a connection to it.
func (c codecs) serve(t testing.TB, handle func(managersvc.Manager_TunnelServer) error, extra ...grpc.ServerOption) *grpc.ClientConn {
	t.Helper()
	lis := bufconn.Listen(1 << 20)
	opts := []grpc.ServerOption{
		grpc.StaticStreamWindowSize(streamWindow),
		grpc.StaticConnWindowSize(testConnWindow),
	}
	if c.server {
		opts = append(opts, grpc.ForceServerCodecV2(Codec{}))
	}
	srv := grpc.NewServer(append(opts, extra...)...)
	managersvc.RegisterManagerServer(srv, tunnelService{handle: handle})
	stopped := make(chan error, 1)
	go func() { stopped <- srv.Serve(lis) }()
	t.Cleanup(func() {
		srv.Stop()
		if err := <-stopped; err != nil {
			t.Error(err)
		}
	})
	var call []grpc.CallOption
	if c.client {
		call = append(call, grpc.ForceCodecV2(Codec{}))
	}
	cc, err := grpc.NewClient("passthrough:///tunnel",
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return lis.DialContext(ctx) }),
		grpc.WithStaticStreamWindowSize(streamWindow),
		grpc.WithStaticConnWindowSize(testConnWindow),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(call...))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { cc.Close() })
	return cc
}

// dial starts a client stream that is canceled when the test ends.
func dial(t testing.TB, cc grpc.ClientConnInterface) *ClientStream {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	t.Cleanup(cancel)
	s, err := managersvc.NewManagerClient(cc).Tunnel(ctx)
	if err != nil {
		t.Fatal(err)
	}
	return NewClientStream(s, cancel)
}

// open starts a client stream and completes the handshake.
func open(t testing.TB, cc grpc.ClientConnInterface, si StreamInfo) *ClientStream {
	t.Helper()
	s := dial(t, cc)
	if _, err := Open(timeoutContext(t), s, si, ""); err != nil {
		t.Fatal(err)
	}
	return s
}

func timeoutContext(t testing.TB) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	t.Cleanup(cancel)
	return ctx
}

// relayServer pairs streams by connection ID and relays between them.
type relayServer struct {
	opts  Options
	ctx   context.Context
	stats chan RelayStats // one per finished relay

	mu      sync.Mutex
	waiting map[tunnel.ConnID]*pendingStream
}

type pendingStream struct {
	stream Stream
	err    chan error
}

func newRelayServer(ctx context.Context) *relayServer {
	return &relayServer{ctx: ctx, waiting: map[tunnel.ConnID]*pendingStream{}, stats: make(chan RelayStats, 1000)}
}

func (b *relayServer) handle(s managersvc.Manager_TunnelServer) error {
	return b.join(s.Context(), s)
}

func (b *relayServer) join(ctx context.Context, s Stream) error {
	si, err := Accept(s)
	if err != nil {
		return err
	}
	b.mu.Lock()
	h := b.waiting[si.ConnID]
	if h == nil {
		h = &pendingStream{s, make(chan error, 1)}
		b.waiting[si.ConnID] = h
		b.mu.Unlock()
		select {
		case err := <-h.err:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	delete(b.waiting, si.ConnID)
	b.mu.Unlock()
	st := Relay(b.ctx, h.stream, s, b.opts)
	b.stats <- st
	h.err <- st.ErrA
	return st.ErrB
}

// openPair opens two streams with the same connection ID.
func openPair(t testing.TB, ccA, ccB grpc.ClientConnInterface, port uint16) (a, b *ClientStream) {
	t.Helper()
	si := infoFor(port)
	a = open(t, ccA, si)
	si.SessionID = "client"
	return a, open(t, ccB, si)
}

func infoFor(port uint16) StreamInfo {
	si := contractInfo
	dst := si.ConnID.Destination()
	id, err := tunnel.NewConnID(tunnel.TCP, si.ConnID.Source(), withPort(dst, port))
	if err != nil {
		panic(err)
	}
	si.ConnID = id
	return si
}

// tcpPair returns the two ends of a loopback connection: the application's and
// the endpoint's.
func tcpPair(t testing.TB) (app, local *net.TCPConn) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	c, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	s, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	app, local = c.(*net.TCPConn), s.(*net.TCPConn)
	t.Cleanup(func() { app.Close(); local.Close() })
	if err := app.SetDeadline(time.Now().Add(2 * testTimeout)); err != nil {
		t.Fatal(err)
	}
	return app, local
}

// Stats summarizes a call of Serve.
type Stats struct {
	BytesIn, BytesOut uint64
	End               End
}

// serveCounted is like Serve, and also says how the stream ended.
func serveCounted(ctx context.Context, s Stream, side Side, conn net.Conn, opts Options) (Stats, error) {
	if opts.Counters == nil {
		opts.Counters = new(tunnel.Counters)
	}
	o := serve(ctx, s, side, conn, opts)
	return Stats{opts.Counters.In.Load(), opts.Counters.Out.Load(), o.end}, o.asError()
}

// serveCall tracks a background call to Serve.
type serveCall struct {
	cancel context.CancelCauseFunc
	stats  Stats
	err    error
	done   chan struct{}
}

func startServe(t testing.TB, s Stream, side Side, conn net.Conn, opts Options) *serveCall {
	ctx, cancel := context.WithCancelCause(context.Background())
	r := &serveCall{cancel: cancel, done: make(chan struct{})}
	go func() {
		defer close(r.done)
		r.stats, r.err = serveCounted(ctx, s, side, conn, opts)
	}()
	t.Cleanup(func() { cancel(nil); <-r.done })
	return r
}

func (r *serveCall) wait(t testing.TB) (Stats, error) {
	t.Helper()
	waitDone(t, r.done)
	return r.stats, r.err
}

func waitDone(t testing.TB, done <-chan struct{}) {
	t.Helper()
	select {
	case <-done:
	case <-time.After(testTimeout):
		t.Fatal("timed out waiting for completion")
	}
}

func receive[T any](t testing.TB, ch <-chan T) T {
	t.Helper()
	select {
	case v := <-ch:
		return v
	case <-time.After(testTimeout):
		t.Fatal("timed out waiting for a value")
		panic("unreachable")
	}
}

// wantReset fails unless the application reads a reset, after any data.
func wantReset(t testing.TB, app net.Conn) {
	t.Helper()
	if n, err := io.Copy(io.Discard, app); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("the application read %d bytes and then %v, want a reset", n, err)
	}
}

// wantBroken fails the test unless writing to app ends in EPIPE or ECONNRESET.
func wantBroken(t testing.TB, app net.Conn) {
	t.Helper()
	chunk := make([]byte, 1<<10)
	for {
		_, err := app.Write(chunk)
		switch {
		case err == nil:
			continue
		case errors.Is(err, syscall.EPIPE), errors.Is(err, syscall.ECONNRESET):
		default:
			t.Errorf("the application wrote until %v, want a broken connection", err)
		}
		return
	}
}

// wantFrame returns the next frame, failing the test unless it has code c.
func wantFrame(t testing.TB, s Stream, c Code) Frame {
	t.Helper()
	m, err := s.Recv()
	if err != nil {
		t.Fatalf("Recv() = %v, want %s", err, c)
	}
	f, err := ParseFrame(m.GetPayload())
	if err != nil || f.Code != c {
		t.Fatalf("frame = %s, %v; want %s", f.Code, err, c)
	}
	return f
}

// wantDisconnect expects a Disconnect frame. Under load, the cancellation that
// follows may overtake it, so that is accepted too.
func wantDisconnect(t testing.TB, s Stream) {
	t.Helper()
	m, err := s.Recv()
	if errs.Code(err) == codes.Canceled {
		return
	}
	if err != nil {
		t.Fatalf("Recv() = %v, want %s or Canceled", err, CodeDisconnect)
	}
	if f, err := ParseFrame(m.GetPayload()); err != nil || f.Code != CodeDisconnect {
		t.Fatalf("frame = %s, %v; want %s", f.Code, err, CodeDisconnect)
	}
}

// fakeStream is a channel-backed Stream that works with synctest.
type fakeStream struct {
	in   chan *manager.TunnelMessage // close to make Recv return io.EOF
	out  chan *manager.TunnelMessage
	done chan struct{}
	once sync.Once
}

func newFakeStream() *fakeStream {
	return &fakeStream{
		in:   make(chan *manager.TunnelMessage),
		out:  make(chan *manager.TunnelMessage, 16),
		done: make(chan struct{}),
	}
}

func (f *fakeStream) Send(m *manager.TunnelMessage) error {
	select {
	case f.out <- m:
		return nil
	case <-f.done:
		return errors.New("aborted")
	}
}

func (f *fakeStream) Recv() (*manager.TunnelMessage, error) {
	select {
	case m, ok := <-f.in:
		if !ok {
			return nil, io.EOF
		}
		return m, nil
	case <-f.done:
		return nil, errors.New("aborted")
	}
}

func (f *fakeStream) Abort() { f.once.Do(func() { close(f.done) }) }

// pipeConn adds a no-op CloseWrite to a net.Pipe connection.
type pipeConn struct{ net.Conn }

func (pipeConn) CloseWrite() error { return nil }

func newKeepAlive() *manager.TunnelMessage { return newFrame(CodeKeepAlive, nil) }
