package agentapi

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"math"
	"net"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"trivet/internal/errs"
	"trivet/node/control"
	"trivet/node/internal/managertest"
	"trivet/node/traffic/podnet"
	"trivet/node/workload"
	"trivet/proto/telepresence/agentsvc"
	"trivet/proto/telepresence/manager"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/tunnel"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// limit bounds every wait of a test.
const limit = 20 * time.Second

const client = "client-1"

// rig is the service of a pod without a network of its own, and a client of it.
type rig struct {
	t       *testing.T
	ctx     context.Context
	manager *managertest.Manager
	service *Service
	dialer  *tunnel.Dialer
	agent   agentsvc.AgentClient
	// retire ends the service's listening.
	retire func()
}

func plain(addr string, opts ...grpc.DialOption) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+addr,
		append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())...)
}

func newRig(t *testing.T) *rig {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 2*limit)
	r := &rig{t: t, ctx: ctx, manager: managertest.New(t), dialer: new(tunnel.Dialer)}
	r.manager.OnAdmit(func(req *nodev1.AdmitClientRequest) error {
		if req.GetSessionId() != client || req.GetPodUid() != "uid-0" {
			return status.Error(codes.NotFound, "session not found")
		}
		return nil
	})
	logger := slog.New(slog.NewTextHandler(t.Output(), nil))
	pool, err := control.NewPool(control.PoolConfig{
		Servers: []string{r.manager.Serve().Addr}, Dial: plain, Logger: logger, Metrics: control.NewMetrics(prometheus.NewRegistry()),
	})
	if err != nil {
		t.Fatal(err)
	}
	r.service = New(Config{
		Network: podnet.Of(&workload.Pod{Name: "echo-0", IP: netip.MustParseAddr("10.1.2.3")}), Version: "v2.30.0",
		Clients: NewAdmitter(pool, "uid-0"), Dialer: r.dialer, Logger: logger,
	})
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	serving, retire := context.WithCancel(ctx)
	served := make(chan error, 1)
	go func() { served <- r.service.Serve(serving, ln) }()
	conn, err := plain(ln.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	r.agent, r.retire = agentsvc.NewAgentClient(conn), retire
	t.Cleanup(func() {
		retire()
		if err := <-served; err != nil {
			t.Errorf("serve: %v", err)
		}
		conn.Close()
		cancel()
		r.service.Finish(ctx)
		pool.Close()
	})
	return r
}

// watch opens a dial stream of the client and waits until it can be asked.
func (r *rig) watch() agentsvc.Agent_WatchDialClient {
	r.t.Helper()
	stream, err := r.agent.WatchDial(r.ctx, &manager.SessionInfo{SessionId: client})
	if err != nil {
		r.t.Fatal(err)
	}
	if _, err := stream.Header(); err != nil {
		r.t.Fatal(err)
	}
	return stream
}

// open opens a tunnel of the client, as published ones do.
func (r *rig) open(id tunnel.ConnID) *tunnel.ClientStream {
	r.t.Helper()
	ctx, cancel := context.WithCancel(r.ctx)
	r.t.Cleanup(cancel)
	raw, err := r.agent.Tunnel(ctx)
	if err != nil {
		r.t.Fatal(err)
	}
	s := tunnel.NewClientStream(raw, cancel)
	if _, err := tunnel.Open(ctx, s, tunnel.StreamInfo{ConnID: id, SessionID: client, DialTimeout: time.Second}, ""); err != nil {
		r.t.Fatal(err)
	}
	return s
}

func connection(t *testing.T, to string) tunnel.ConnID {
	t.Helper()
	id, err := tunnel.NewConnID(tunnel.TCP, netip.MustParseAddrPort("10.9.9.9:4711"), netip.MustParseAddrPort(to))
	if err != nil {
		t.Fatal(err)
	}
	return id
}

func visit(t *testing.T) tunnel.StreamInfo {
	return tunnel.StreamInfo{ConnID: connection(t, "127.0.0.1:3000"), SessionID: client, RoundtripLatency: time.Second, DialTimeout: limit}
}

// say sends text, half closes, and returns all that comes back.
func say(t *testing.T, s *tunnel.ClientStream, text string) string {
	t.Helper()
	if err := errors.Join(s.Send(tunnel.NewNormal([]byte(text))), s.CloseSend()); err != nil {
		t.Fatal(err)
	}
	var got []byte
	for {
		m, err := s.Recv()
		if errors.Is(err, io.EOF) {
			return string(got)
		}
		if err != nil {
			t.Fatal(err)
		}
		if f, err := tunnel.ParseFrame(m.GetPayload()); err == nil && f.Code == tunnel.CodeNormal {
			got = append(got, f.Body...)
		}
	}
}

// echo is a server that says back what it hears.
func echo(t *testing.T) string {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			c, err := ln.Accept()
			if err != nil {
				return
			}
			go func() {
				_, _ = io.Copy(c, c) // it ends as the visitor does
				c.Close()
			}()
		}
	}()
	t.Cleanup(func() { ln.Close(); <-done })
	return ln.Addr().String()
}

func TestOwnerIsAskedToDial(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	info := visit(t)
	if _, err := r.service.Ask(r.ctx, client, info); !errors.Is(err, ErrNotHere) {
		t.Errorf("without a dial stream: %v", err)
	}
	stream := r.watch()
	type result struct {
		answer *Answer
		err    error
	}
	asked := make(chan result, 1)
	ask := func() {
		a, err := r.service.Ask(r.ctx, client, info)
		asked <- result{a, err}
	}
	go ask()
	req, err := stream.Recv()
	if err != nil || string(req.GetConnId()) != string(info.ConnID) || req.GetDialTimeout() != int64(limit) {
		t.Fatalf("%v, %v", req, err)
	}
	s := r.open(info.ConnID)
	if err := s.Send(tunnel.NewDialOK()); err != nil {
		t.Fatal(err)
	}
	got := <-asked
	if got.err != nil {
		t.Fatal(got.err)
	}
	visitor, local := net.Pipe()
	visitor.Close()
	local.Close()
	got.answer.Close(nil)
	if _, err := s.Recv(); !errors.Is(err, io.EOF) {
		t.Errorf("the end: %v", err)
	}

	// The same visitor again, and now the client's process does not answer.
	go ask()
	if _, err := stream.Recv(); err != nil {
		t.Fatal(err)
	}
	if err := r.open(info.ConnID).Send(tunnel.NewDialReject()); err != nil {
		t.Fatal(err)
	}
	if got := <-asked; errs.Reason(got.err) != tunnel.ReasonRejected {
		t.Errorf("a dial that failed: %v", got.err)
	}
}

func TestLateAnswerIsNoConnectionFromThePod(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	stream := r.watch()
	info := visit(t)
	info.ConnID = connection(t, echo(t)) // what a dial from here would reach
	ctx, cancel := context.WithCancel(r.ctx)
	asked := make(chan error, 1)
	go func() {
		_, err := r.service.Ask(ctx, client, info)
		asked <- err
	}()
	if _, err := stream.Recv(); err != nil {
		t.Fatal(err)
	}
	cancel()
	if err := <-asked; !errors.Is(err, context.Canceled) {
		t.Errorf("%v", err)
	}
	if m, err := r.open(info.ConnID).Recv(); status.Code(err) != codes.DeadlineExceeded {
		t.Errorf("the late answer: %v, %v", m, err)
	}
	if s := r.dialer.Stats(); s != (tunnel.DialerStats{}) {
		t.Errorf("the agent dialled: %+v", s)
	}
}

func TestAskedStreamThatEnds(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	ctx, cancel := context.WithCancel(r.ctx)
	stream, err := r.agent.WatchDial(ctx, &manager.SessionInfo{SessionId: client})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := stream.Header(); err != nil {
		t.Fatal(err)
	}
	asked := make(chan error, 1)
	info := visit(t)
	info.RoundtripLatency = time.Millisecond
	go func() {
		_, err := r.service.Ask(r.ctx, client, info)
		asked <- err
	}()
	if _, err := stream.Recv(); err != nil {
		t.Fatal(err)
	}
	cancel()
	if err := <-asked; !errors.Is(err, ErrNotHere) {
		t.Errorf("%v, want to be told to ask elsewhere", err)
	}
}

func TestConnectionsFromThePod(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	to := echo(t)
	s := r.open(connection(t, to))
	if err := tunnel.WaitDialOK(r.ctx, s); err != nil {
		t.Fatal(err)
	}
	if got := say(t, s, "hello"); got != "hello" {
		t.Errorf("%q", got)
	}
	r.manager.OnAdmit(func(req *nodev1.AdmitClientRequest) error {
		if req.GetDestination() != to {
			t.Errorf("asked for %q, want %q", req.GetDestination(), to)
		}
		return status.Error(codes.PermissionDenied, "not for clients")
	})
	if err := tunnel.WaitDialOK(r.ctx, r.open(connection(t, to))); errs.Reason(err) != tunnel.ReasonRejected {
		t.Errorf("what the manager does not allow: %v", err)
	}
	if s := r.dialer.Stats(); s.Reached != 1 || s.Refused != 1 {
		t.Errorf("%+v", s)
	}
}

func TestStrangersGetNothing(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	eve := &manager.SessionInfo{SessionId: "client-2"}
	stream, err := r.agent.WatchDial(r.ctx, eve)
	if err == nil {
		_, err = stream.Recv()
	}
	if status.Code(err) != codes.NotFound {
		t.Errorf("WatchDial: %v", err)
	}
	if _, err := r.agent.Lookup(r.ctx, &manager.LookupRequest{Session: eve, Name: "localhost."}); status.Code(err) != codes.NotFound {
		t.Errorf("Lookup: %v", err)
	}
	// However many come, the manager is not asked more often than it can bear.
	asked := 0
	r.manager.OnAdmit(func(*nodev1.AdmitClientRequest) error { asked++; return status.Error(codes.NotFound, "no") })
	for range 3 * strangersAtOnce {
		_, err = r.agent.Lookup(r.ctx, &manager.LookupRequest{Session: eve, Name: "localhost."})
	}
	if status.Code(err) != codes.ResourceExhausted || asked > 2*strangersAtOnce {
		t.Errorf("%d questions, the last answer is %v", asked, err)
	}
	if _, err := r.agent.Lookup(r.ctx, &manager.LookupRequest{Session: &manager.SessionInfo{}, Name: "localhost."}); status.Code(err) != codes.NotFound {
		t.Errorf("without a session: %v", err)
	}
}

func TestLookup(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	sess := &manager.SessionInfo{SessionId: client}
	got, err := r.agent.Lookup(r.ctx, &manager.LookupRequest{Session: sess, Name: "localhost."})
	if err != nil || len(got.GetIps()) == 0 {
		t.Errorf("%v, %v", got, err)
	}
	for _, name := range []string{"", ".", "localhost"} {
		if _, err := r.agent.Lookup(r.ctx, &manager.LookupRequest{Session: sess, Name: name}); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%q: %v", name, err)
		}
	}
}

func TestOpenTunnelsOutliveTheListener(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	stream := r.watch()
	s := r.open(connection(t, echo(t)))
	if err := tunnel.WaitDialOK(r.ctx, s); err != nil {
		t.Fatal(err)
	}
	r.retire()
	if _, err := stream.Recv(); status.Code(err) != codes.Unavailable {
		t.Errorf("the dial stream: %v", err)
	}
	finished := make(chan struct{})
	go func() { defer close(finished); r.service.Finish(r.ctx) }()
	if got := say(t, s, "still here"); got != "still here" {
		t.Errorf("%q", got)
	}
	<-finished
}

func TestDialStreamsAreBounded(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	for range maxPerClient {
		r.watch()
	}
	stream, err := r.agent.WatchDial(r.ctx, &manager.SessionInfo{SessionId: client})
	if err == nil {
		_, err = stream.Recv()
	}
	if status.Code(err) != codes.ResourceExhausted {
		t.Errorf("%v", err)
	}
}

// TestQuestionsAreForgotten, whatever time an intercept names for its dials.
func TestQuestionsAreForgotten(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var o owners
		if _, err := o.open(client); err != nil {
			t.Fatal(err)
		}
		ask := func(port uint16, timeout time.Duration) question {
			id, err := tunnel.NewConnID(tunnel.TCP, netip.AddrPortFrom(netip.MustParseAddr("10.0.0.1"), port), netip.MustParseAddrPort("127.0.0.1:80"))
			if err != nil {
				t.Fatal(err)
			}
			q := question{client, id}
			if _, _, err := o.ask(q, &manager.DialRequest{DialTimeout: int64(timeout), RoundtripLatency: int64(timeout)}); err != nil {
				t.Fatal(err)
			}
			o.settle(q)
			return q
		}
		long, longer := ask(1, math.MaxInt64/4), ask(2, math.MaxInt64/2)
		time.Sleep(time.Second)
		ask(3, 0)
		if _, asked := o.answer(longer, nil); !asked {
			t.Error("a late answer passes for a connection from the pod")
		}
		time.Sleep(time.Hour)
		ask(4, 0)
		if _, asked := o.answer(long, nil); asked {
			t.Error("a question is remembered for ever")
		}
	})
}
