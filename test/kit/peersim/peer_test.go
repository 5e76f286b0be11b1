package peersim

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/proto/telepresence/manager"
)

const testTimeout = 20 * time.Second

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	t.Cleanup(cancel)
	return ctx
}

// await waits for a matching event at or after mark.
func await(t *testing.T, r *EventLog, mark uint64, match func(Event) bool) (Event, uint64) {
	t.Helper()
	e, next, err := r.Wait(testContext(t), mark, match)
	if err != nil {
		t.Fatalf("%v; events: %v", err, r.Since(0))
	}
	return e, next
}

func push[M any](t *testing.T, c chan<- M, m M) {
	t.Helper()
	select {
	case c <- m:
	case <-time.After(testTimeout):
		t.Fatal("timed out waiting for an open stream")
	}
}

func agentInfo() *manager.AgentInfo {
	return &manager.AgentInfo{
		Name: "echo", Namespace: "default", PodName: "echo-0", PodIp: "10.0.0.5", Product: "telepresence", Version: "2.20.2",
		Mechanisms: []*manager.AgentInfo_Mechanism{{Name: "tcp", Product: "telepresence", Version: "2.20.2"}},
	}
}

func intercept(id string, d manager.InterceptDispositionType) *manager.InterceptInfo {
	return &manager.InterceptInfo{
		Id: id, Disposition: d, ClientSession: &manager.SessionInfo{SessionId: "client-9"},
		Spec: &manager.InterceptSpec{Name: id, Agent: "echo", Namespace: "default", PortIdentifier: "http", DialTimeout: int64(time.Second)},
	}
}

func snapshot(list ...*manager.InterceptInfo) *manager.InterceptInfoSnapshot {
	return &manager.InterceptInfoSnapshot{Intercepts: list}
}

const (
	active  = manager.InterceptDispositionType_ACTIVE
	waiting = manager.InterceptDispositionType_WAITING
)

func TestWireExample(t *testing.T) {
	t.Parallel()
	conn := Conn{From: netip.MustParseAddrPort("10.0.0.5:40000"), To: netip.MustParseAddrPort("127.0.0.1:8080"), Protocol: TCP}
	f := Info{Version: 2, Latency: 2 * time.Second, DialTimeout: 3 * time.Second, ConnID: conn.ID(), Session: "agent:1111"}.Frame()
	want := strings.ReplaceAll("01 02 80a8d6b907 80bcc1960b 0d 0a000005 9c40 7f000001 1f90 06 0a 6167656e743a31313131", " ", "")
	if got := hex.EncodeToString(f.payload()); got != want {
		t.Errorf("StreamInfo payload:\nwant %s\n got %s", want, got)
	}
	for _, c := range []Conn{conn, {From: netip.MustParseAddrPort("[fd00::1]:1"), To: conn.To, Protocol: UDP}} {
		if got, err := ParseConn(c.ID()); err != nil || got != c {
			t.Errorf("round trip of %v = %v, %v", c, got, err)
		}
	}
	if n := len((Conn{From: netip.MustParseAddrPort("[fd00::1]:1"), To: conn.To}).ID()); n != 37 {
		t.Errorf("len(ID()) with an IPv6 address = %d, want 37", n)
	}
	if _, err := ParseConn(make([]byte, 14)); err == nil {
		t.Error("ParseConn() accepted a 14-byte ID")
	}
}

// The cases come from the review table in the Telepresence contract.
func TestReviewer(t *testing.T) {
	t.Parallel()
	one := func(d manager.InterceptDispositionType) *manager.InterceptInfo { return intercept("intercept-01", d) }
	two := func(d manager.InterceptDispositionType) *manager.InterceptInfo { return intercept("intercept-02", d) }
	other := intercept("intercept-03", waiting)
	other.Spec.PortIdentifier = "admin"
	badContainer := intercept("intercept-04", waiting)
	badContainer.Spec.ContainerName = "none"
	for _, c := range []struct {
		name  string
		lists [][]*manager.InterceptInfo
		want  string
	}{
		{"none", [][]*manager.InterceptInfo{{}}, ""},
		{
			"no ports and no client",
			[][]*manager.InterceptInfo{{one(manager.InterceptDispositionType_NO_PORTS), two(manager.InterceptDispositionType_NO_CLIENT)}},
			"",
		},
		{
			"two waiting",
			[][]*manager.InterceptInfo{{one(waiting), two(waiting)}},
			`intercept-01 ACTIVE; intercept-02 AGENT_ERROR Conflicts with the currently-waiting-to-be-served intercept "intercept-01"`,
		},
		{
			"one is served",
			[][]*manager.InterceptInfo{{one(waiting)}, {one(active), two(waiting)}},
			`intercept-01 ACTIVE; intercept-02 AGENT_ERROR Conflicts with the currently-served intercept "intercept-01"`,
		},
		{"port reused after removal", [][]*manager.InterceptInfo{{one(active)}, {}, {two(waiting)}}, "intercept-02 ACTIVE"},
		{"another port", [][]*manager.InterceptInfo{{one(active), other}}, "intercept-03 ACTIVE"},
		{"no such container", [][]*manager.InterceptInfo{{badContainer}}, `intercept-04 AGENT_ERROR No match for container "none"`},
		{
			"active intercept wins regardless of order",
			[][]*manager.InterceptInfo{{two(active)}, {one(waiting), two(active)}},
			`intercept-01 AGENT_ERROR Conflicts with the currently-served intercept "intercept-02"`,
		},
	} {
		r := newReviewer([]string{"app"})
		var got []string
		for _, list := range c.lists {
			for _, v := range r.handle(list) {
				got = append(got, strings.TrimSpace(fmt.Sprintf("%s %s %s", v.GetId(), v.GetDisposition(), v.GetMessage())))
			}
		}
		if s := strings.Join(got, "; "); s != c.want {
			t.Errorf("%s: %q, want %q", c.name, s, c.want)
		}
	}
}

func TestLegacyAgentEndsSessionOnError(t *testing.T) {
	t.Parallel()
	for _, rpc := range []string{"Remain", "WatchLookupDNS", "WatchDial", "WatchLogLevel", "WatchIntercepts", "ReviewIntercept"} {
		t.Run(rpc, func(t *testing.T) {
			t.Parallel()
			f := newFakeManager()
			f.setStatus(rpc, codes.Aborted)
			if strings.HasPrefix(rpc, "Watch") {
				f.setStatus(rpc, codes.Unimplemented)
			}
			a := StartLegacyAgent(t.Context(), LegacyAgentConfig{Dial: f.serve(t), Info: agentInfo(), Timing: fastTiming})
			defer a.Close()
			if rpc == "ReviewIntercept" {
				push(t, f.snapshots, snapshot(intercept("i", waiting)))
			}
			e, mark := await(t, a.EventLog, 0, Is(Ended))
			if e.Err == nil || e.Session != "agent:1" {
				t.Errorf("event = %v, want session agent:1 to end with an error", e)
			}
			await(t, a.EventLog, 0, Is(Dropped))
			_, mark = await(t, a.EventLog, mark, Is(Departed))
			f.setStatus(rpc, codes.OK)
			_, mark = await(t, a.EventLog, mark, Is(Arrived))
			await(t, a.EventLog, mark, Is(Ready))
		})
	}
}

func TestLegacyAgentSurvivesNonFatalErrors(t *testing.T) {
	t.Parallel()
	f := newFakeManager()
	f.setStatus("AgentLookupDNSResponse", codes.Internal)
	f.setStatus("ReviewIntercept", codes.NotFound)
	a := StartLegacyAgent(t.Context(), LegacyAgentConfig{
		Dial: f.serve(t), Info: agentInfo(), Timing: fastTiming, MountPoint: "/m", Environment: map[string]string{"A": "b"},
		Resolve: func(*manager.DNSRequest) *manager.DNSResponse { return &manager.DNSResponse{RCode: 3} },
	})
	await(t, a.EventLog, 0, Is(Ready))
	push(t, f.queries, &manager.DNSRequest{Name: "db.", Type: 1})
	if e, _ := await(t, a.EventLog, 0, About(Resolved, "db.")); e.Err == nil {
		t.Error("AgentLookupDNSResponse succeeded, want an error")
	}
	push(t, f.snapshots, snapshot(intercept("i", waiting)))
	await(t, a.EventLog, 0, About(Reviewed, "i"))
	push(t, f.levels, &manager.LogLevelRequest{LogLevel: "trace"})
	await(t, a.EventLog, 0, About(Level, "trace"))
	for _, rpc := range []string{"WatchLookupDNS", "WatchDial", "WatchLogLevel"} {
		push(t, f.end(rpc), nil)
		await(t, a.EventLog, 0, About(WatchStopped, rpc))
	}
	mark := a.Mark()
	await(t, a.EventLog, mark, Is(Remained))
	if n := a.Count(Ended); n != 0 {
		t.Errorf("Count(Ended) = %d, want 0", n)
	}
	a.Close()
	f.mu.Lock()
	defer f.mu.Unlock()
	if r := f.reviews[0]; r.GetDisposition() != active || r.GetPodIp() != "10.0.0.5" || r.GetMountPoint() != "/m" ||
		r.GetEnvironment()["A"] != "b" || r.GetMechanismArgsDesc() != "all TCP connections" || r.GetSession().GetSessionId() != "agent:1" {
		t.Errorf("unexpected review: %v", r)
	}
	if len(f.dns) != 1 || f.dns[0].GetRequest().GetName() != "db." || f.dns[0].GetResponse().GetRCode() != 3 {
		t.Errorf("DNS responses = %v, want one NXDOMAIN for db.", f.dns)
	}
	if f.calls["Depart"] != 1 {
		t.Errorf("unexpected number of Depart calls: %d", f.calls["Depart"])
	}
}

// Even a clean end of WatchIntercepts ends the session.
func TestLegacyAgentDropsInterceptsWhenWatchEnds(t *testing.T) {
	t.Parallel()
	f := newFakeManager()
	a := StartLegacyAgent(t.Context(), LegacyAgentConfig{Dial: f.serve(t), Info: agentInfo(), Timing: fastTiming})
	defer a.Kill()
	push(t, f.snapshots, snapshot(intercept("i", active)))
	await(t, a.EventLog, 0, About(Snapshot, "i=ACTIVE"))
	push(t, f.end("WatchIntercepts"), nil)
	await(t, a.EventLog, 0, Is(Ended))
	if n := len(a.Serves()); n != 0 {
		t.Errorf("len(Serves()) = %d, want 0", n)
	}
}

func TestKilledPeersDoNotDepart(t *testing.T) {
	t.Parallel()
	f := newFakeManager()
	dial := f.serve(t)
	a := StartLegacyAgent(t.Context(), LegacyAgentConfig{Dial: dial, Info: agentInfo(), Timing: fastTiming})
	await(t, a.EventLog, 0, Is(Ready))
	a.Kill()
	c := StartModernClient(t.Context(), ModernClientConfig{Dial: dial, Info: new(manager.ClientInfo), Timing: fastTiming})
	await(t, c.EventLog, 0, Is(Ready))
	c.Kill()
	if n := f.callCount("Depart"); n != 0 {
		t.Errorf("unexpected number of Depart calls: %d", n)
	}
}

func TestModernAgentReconnects(t *testing.T) {
	t.Parallel()
	f := newFakeManager()
	f.setStatus("Remain", codes.Internal)
	a := StartModernAgent(t.Context(), ModernAgentConfig{Dial: f.serve(t), Info: agentInfo(), Timing: fastTiming})
	await(t, a.EventLog, 0, Is(Ready))
	push(t, f.deltas, &manager.InterceptInfoDelta{Upserts: map[string]*manager.InterceptInfo{"i": intercept("i", waiting)}})
	_, mark := await(t, a.EventLog, 0, About(Reviewed, "i"))
	f.setStatus("ReconnectAgent", codes.Unavailable)
	f.setStatus("WatchInterceptsDelta", codes.Unimplemented)
	push(t, f.end("WatchInterceptsDelta"), status.Error(codes.Unavailable, "gone"))
	e, mark := await(t, a.EventLog, mark, Is(Reconnected))
	if e.Err == nil {
		t.Error("ReconnectAgent should have failed")
	}
	f.setStatus("ReconnectAgent", codes.OK)
	_, mark = await(t, a.EventLog, mark, func(e Event) bool { return e.Kind == Reconnected && e.Err == nil })
	await(t, a.EventLog, mark, Is(Snapshot))
	if f.callCount("WatchIntercepts") == 0 {
		t.Error("agent did not fall back to WatchIntercepts")
	}
	if a.Count(Arrived) != 1 || a.Count(Ended) != 0 {
		t.Errorf("arrived %d times, ended %d times; want 1, 0", a.Count(Arrived), a.Count(Ended))
	}
	await(t, a.EventLog, a.Mark(), Is(Remained))
	a.Close()
	if f.callCount("Depart") != 1 {
		t.Error("agent did not call Depart exactly once")
	}
}

func TestLegacyClientKeepaliveErrors(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		code codes.Code
		ends bool
	}{{codes.NotFound, true}, {codes.Unavailable, true}, {codes.Aborted, false}, {codes.DeadlineExceeded, false}, {codes.Internal, false}} {
		t.Run(c.code.String(), func(t *testing.T) {
			t.Parallel()
			f := newFakeManager()
			p := StartLegacyClient(t.Context(), LegacyClientConfig{Dial: f.serve(t), Info: new(manager.ClientInfo), Timing: fastTiming})
			defer p.Close()
			await(t, p.EventLog, 0, Is(Ready))
			f.setStatus("Remain", c.code)
			failed := func(e Event) bool { return e.Kind == Remained && e.Err != nil }
			_, mark := await(t, p.EventLog, 0, failed)
			if !c.ends {
				await(t, p.EventLog, mark, failed)
				if p.Count(Ended) != 0 {
					t.Error("client ended its session, want it kept")
				}
				return
			}
			await(t, p.EventLog, mark, Is(Ended))
			_, mark = await(t, p.EventLog, mark, Is(Departed))
			f.setStatus("Remain", codes.OK)
			await(t, p.EventLog, mark, Is(Arrived)) // a successful Depart clears the cached session
		})
	}
}

func TestLegacyClientReusesSessionAfterFailedDepart(t *testing.T) {
	t.Parallel()
	f := newFakeManager()
	p := StartLegacyClient(t.Context(), LegacyClientConfig{Dial: f.serve(t), Info: new(manager.ClientInfo), Timing: fastTiming})
	defer p.Close()
	await(t, p.EventLog, 0, Is(Ready))
	f.setStatus("Depart", codes.Unavailable)
	f.setStatus("Version", codes.Unavailable) // the manager is down
	f.setStatus("Remain", codes.Unavailable)
	_, mark := await(t, p.EventLog, 0, Is(Departed))
	_, mark = await(t, p.EventLog, mark, Is(Failed))
	f.setStatus("Remain", codes.OK)
	f.setStatus("Version", codes.OK)
	e, _ := await(t, p.EventLog, mark, func(e Event) bool { return e.Kind == Arrived || e.Kind == Reused })
	if e.Kind != Reused || e.Session != "client-1" {
		t.Errorf("event = %v, want session client-1 reused", e)
	}
}

func TestLegacyClientReopensWatches(t *testing.T) {
	t.Parallel()
	f := newFakeManager()
	p := StartLegacyClient(t.Context(), LegacyClientConfig{Dial: f.serve(t), Info: new(manager.ClientInfo), Timing: fastTiming, Root: true})
	defer p.Close()
	push(t, f.snapshots, snapshot(intercept("i", active)))
	_, mark := await(t, p.EventLog, 0, About(Snapshot, "i=ACTIVE"))
	push(t, f.end("WatchIntercepts"), status.Error(codes.Internal, "broken"))
	e, mark := await(t, p.EventLog, mark, Is(Snapshot))
	if e.Subject != "" {
		t.Errorf("snapshot after a broken watch = %q, want empty", e.Subject)
	}
	push(t, f.snapshots, snapshot(intercept("i", active))) // blocks until the watch is reopened
	await(t, p.EventLog, mark, About(Snapshot, "i=ACTIVE"))
	breakWatch := func(rpc string, err error, dead bool) {
		t.Helper()
		mark := p.Mark()
		n := f.callCount(rpc)
		push(t, f.end(rpc), err)
		await(t, p.EventLog, mark, About(Broken, rpc))
		if dead {
			await(t, p.EventLog, mark, About(WatchStopped, rpc))
			return
		}
		for f.callCount(rpc) == n {
			await(t, p.EventLog, p.Mark(), Is(Remained)) // poll once per keepalive
		}
	}
	breakWatch("WatchDial", nil, false)
	breakWatch("WatchAgentPods", status.Error(codes.Unavailable, ""), false)
	breakWatch("WatchAgentPods", nil, true)
	breakWatch("WatchClusterInfo", nil, false)
	breakWatch("WatchClusterInfo", status.Error(codes.Internal, ""), false)
	breakWatch("WatchClusterInfo", status.Error(codes.Canceled, ""), true)
}

func TestLegacyClientWorkloadKindsErrors(t *testing.T) {
	t.Parallel()
	f := newFakeManager()
	f.setStatus("GetKnownWorkloadKinds", codes.Internal)
	f.setStatus("GetClientConfig", codes.Internal)
	p := StartLegacyClient(t.Context(), LegacyClientConfig{Dial: f.serve(t), Info: new(manager.ClientInfo), Timing: fastTiming})
	defer p.Close()
	_, mark := await(t, p.EventLog, 0, Is(Failed))
	f.setStatus("GetKnownWorkloadKinds", codes.Unimplemented)
	await(t, p.EventLog, mark, Is(Ready))
}

func TestModernClientReconnects(t *testing.T) {
	t.Parallel()
	f := newFakeManager()
	p := StartModernClient(t.Context(), ModernClientConfig{
		Dial: f.serve(t), Info: &manager.ClientInfo{Name: "alice", Namespace: "default"}, Timing: fastTiming, Root: true,
	})
	defer p.Close()
	await(t, p.EventLog, 0, func(e Event) bool { return e.Kind == Pods })
	if f.callCount("WatchAgentPods") != 1 {
		t.Error("client did not fall back to WatchAgentPods")
	}
	push(t, f.deltas, &manager.InterceptInfoDelta{Upserts: map[string]*manager.InterceptInfo{"i": intercept("i", active)}})
	_, mark := await(t, p.EventLog, 0, About(Snapshot, "i=ACTIVE"))
	f.setStatus("Remain", codes.DeadlineExceeded)
	_, mark = await(t, p.EventLog, mark, Is(Reconnected))
	f.setStatus("Remain", codes.OK)
	await(t, p.EventLog, mark, Is(Snapshot))
	f.mu.Lock()
	if r := f.reconnects[0]; r.GetSession().GetSessionId() != "client-1" || r.GetClient().GetName() != "alice" || len(r.GetIntercepts()) != 1 {
		t.Errorf("unexpected ReconnectClient request: %v", r)
	}
	f.mu.Unlock()
	if p.Count(Arrived) != 1 {
		t.Errorf("Count(Arrived) = %d, want 1", p.Count(Arrived))
	}
	// The client starts a new session if the old one is not found.
	f.setStatus("ReconnectClient", codes.NotFound)
	f.setStatus("Remain", codes.NotFound)
	mark = p.Mark()
	await(t, p.EventLog, mark, Is(Failed))
	f.setStatus("Remain", codes.OK)
	await(t, p.EventLog, mark, Is(Arrived))
}

// The agent opens the tunnel, identifies the client and sends data without waiting
// for DialOK.
func TestInboundTunnel(t *testing.T) {
	t.Parallel()
	f := newFakeManager()
	dial := f.serve(t)
	a := StartLegacyAgent(t.Context(), LegacyAgentConfig{Dial: dial, Info: agentInfo(), Timing: fastTiming})
	defer a.Kill()
	push(t, f.snapshots, snapshot(intercept("i", waiting)))
	await(t, a.EventLog, 0, About(Reviewed, "i"))
	push(t, f.snapshots, snapshot(intercept("i", active)))
	await(t, a.EventLog, 0, About(Snapshot, "i=ACTIVE"))
	ctx := testContext(t)
	conn := Conn{From: netip.MustParseAddrPort("10.0.0.9:40000"), To: netip.MustParseAddrPort("127.0.0.1:9090"), Protocol: TCP}
	if _, err := a.OpenInbound(ctx, "none", conn); !errors.Is(err, ErrNotServed) {
		t.Errorf("OpenInbound(none) = %v, want ErrNotServed", err)
	}
	openErr := make(chan error, 1)
	var tun *Tunnel
	go func() {
		var err error
		tun, err = a.OpenInbound(ctx, "i", conn)
		openErr <- err
	}()
	up := <-f.tunnels
	recv := func(want Code) []byte {
		t.Helper()
		m, err := up.Recv()
		if err != nil {
			t.Fatal(err)
		}
		got, err := parseFrame(m.GetPayload())
		if err != nil || got.Code != want {
			t.Fatalf("code %d, want %d", got.Code, want)
		}
		return got.Body
	}
	info := recv(StreamInfo)
	if !bytes.Contains(info, conn.ID()) || !bytes.HasSuffix(info, []byte("agent:1")) {
		t.Errorf("StreamInfo = %x, want the connection ID and agent:1", info)
	}
	send := func(f Frame) {
		t.Helper()
		if err := up.Send(&manager.TunnelMessage{Payload: f.payload()}); err != nil {
			t.Fatal(err)
		}
	}
	send(Frame{StreamOK, []byte{2}})
	if got := string(recv(Session)); got != "client-9" {
		t.Errorf("client session = %q, want client-9", got)
	}
	if err := <-openErr; err != nil {
		t.Fatal(err)
	}
	if _, err := tun.Write([]byte("hello")); err != nil {
		t.Fatal(err)
	}
	if got := string(recv(Normal)); got != "hello" {
		t.Errorf("data = %q, want hello", got)
	}
	send(Frame{Code: DialOK})
	send(Frame{Code: KeepAlive})
	send(Frame{Normal, []byte("hi")})
	send(Frame{Code: CloseSend})
	if got, err := tun.RecvData(); err != nil || string(got) != "hi" {
		t.Errorf("RecvData() = %q, %v; want hi", got, err)
	}
	if _, err := tun.RecvData(); !errors.Is(err, io.EOF) {
		t.Errorf("RecvData() after CloseSend = %v, want EOF", err)
	}
	if err := tun.CloseSend(); err != nil {
		t.Error(err)
	}
	if _, err := up.Recv(); !errors.Is(err, io.EOF) {
		t.Errorf("Recv() after the agent's half-close = %v, want EOF", err)
	}
	push(t, f.end("Tunnel"), nil)
}

func TestClientHandlesDialRequest(t *testing.T) {
	t.Parallel()
	f := newFakeManager()
	c := StartLegacyClient(t.Context(), LegacyClientConfig{Dial: f.serve(t), Info: new(manager.ClientInfo), Timing: fastTiming, Limits: Limits{Tunnels: 1}})
	defer c.Close()
	await(t, c.EventLog, 0, Is(Ready))
	conn := Conn{From: netip.MustParseAddrPort("10.0.0.9:40000"), To: netip.MustParseAddrPort("127.0.0.1:9090"), Protocol: TCP}
	push(t, f.dials, &manager.DialRequest{ConnId: conn.ID(), DialTimeout: int64(time.Second)})
	down := <-f.tunnels
	if m, err := down.Recv(); err != nil || !bytes.Contains(m.GetPayload(), conn.ID()) || !bytes.HasSuffix(m.GetPayload(), []byte("client-1")) {
		t.Fatalf("Recv() = %x, %v; want the connection ID and client-1", m.GetPayload(), err)
	}
	// A second request exceeds the limit.
	push(t, f.dials, &manager.DialRequest{ConnId: conn.ID()})
	await(t, c.EventLog, 0, Is(DialDropped))
	for _, frame := range []Frame{{StreamOK, []byte{2}}, {Normal, []byte("echo me")}} {
		if err := down.Send(&manager.TunnelMessage{Payload: frame.payload()}); err != nil {
			t.Fatal(err)
		}
	}
	for _, want := range []string{"\x04", "\x00echo me"} {
		if m, err := down.Recv(); err != nil || string(m.GetPayload()) != want {
			t.Fatalf("Recv() = %q, %v; want %q", m.GetPayload(), err, want)
		}
	}
	push(t, f.end("Tunnel"), nil)
	if e, _ := await(t, c.EventLog, 0, Is(TunnelClosed)); e.Err != nil {
		t.Error(e)
	}
}

func TestEventLogIsBounded(t *testing.T) {
	t.Parallel()
	r := newEventLog(4)
	for i := range 10 {
		r.add(Event{Kind: Level, Subject: fmt.Sprint(i)})
	}
	if r.Count(Level) != 10 || r.Lost() != 6 || r.Mark() != 10 {
		t.Errorf("Count, Lost, Mark = %d, %d, %d; want 10, 6, 10", r.Count(Level), r.Lost(), r.Mark())
	}
	var got string
	for _, e := range r.Since(0) {
		got += e.Subject
	}
	if got != "6789" {
		t.Errorf("retained events = %q, want 6789", got)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, _, err := r.Wait(ctx, 0, About(Level, "5")); err == nil {
		t.Error("Wait() matched an evicted event")
	}
}

func TestSharedConnection(t *testing.T) {
	t.Parallel()
	f := newFakeManager()
	conn, release, err := f.serve(t)(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer release()
	const each = 200
	slow := Timing{Remain: 5 * time.Second}
	type running interface {
		Wait(context.Context, uint64, func(Event) bool) (Event, uint64, error)
		Kill()
	}
	var peers []running
	for range each {
		d, l := Shared(conn), Limits{Events: 16}
		peers = append(peers,
			StartLegacyAgent(t.Context(), LegacyAgentConfig{Dial: d, Info: agentInfo(), Timing: slow, Limits: l}),
			StartModernAgent(t.Context(), ModernAgentConfig{Dial: d, Info: agentInfo(), Timing: slow, Limits: l}),
			StartLegacyClient(t.Context(), LegacyClientConfig{Dial: d, Info: new(manager.ClientInfo), Timing: slow, Limits: l}),
			StartModernClient(t.Context(), ModernClientConfig{Dial: d, Info: new(manager.ClientInfo), Timing: slow, Limits: l}))
	}
	for i, p := range peers {
		if _, _, err := p.Wait(testContext(t), 0, Is(Ready)); err != nil {
			t.Errorf("peer %d: %v", i, err)
		}
	}
	for _, p := range peers {
		p.Kill()
	}
	if n := f.callCount("ArriveAsAgent") + f.callCount("ArriveAsClient"); n != 4*each {
		t.Errorf("got %d arrivals, want %d", n, 4*each)
	}
}
