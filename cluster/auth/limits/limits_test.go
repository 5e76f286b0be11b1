//go:build linux

package limits

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/cluster/auth/roles"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	"trivet/test/kit/h2test"
)

const (
	version = managersvc.Manager_Version_FullMethodName
	watch   = managersvc.Manager_WatchLogLevel_FullMethodName
	tunnel  = managersvc.Manager_Tunnel_FullMethodName

	replyBytes = 60 << 10
)

// A fixture is a server on in-memory connections, for use in a synctest bubble. Callers are
// ServiceAccounts. Those in namespaces that start with "dev" have a grant.
type fixture struct {
	managersvc.UnimplementedManagerServer
	deployersvc.UnimplementedProcessCollectorServer
	*Limiter
	t          *testing.T
	accepted   chan net.Conn
	closeOnce  sync.Once
	allGranted atomic.Bool
}

func (*fixture) Version(context.Context, *emptypb.Empty) (*manager.VersionInfo2, error) {
	return new(manager.VersionInfo2), nil
}

func (*fixture) WatchLogLevel(_ *emptypb.Empty, stream grpc.ServerStreamingServer[manager.LogLevelRequest]) error {
	return stream.Send(&manager.LogLevelRequest{LogLevel: strings.Repeat("x", replyBytes)})
}

// Tunnel answers and then reads nothing, as when its destination is slow.
func (*fixture) Tunnel(stream managersvc.Manager_TunnelServer) error {
	_ = stream.Send(new(manager.TunnelMessage))
	<-stream.Context().Done()
	return nil
}

func (*fixture) ReportProcess(stream grpc.BidiStreamingServer[deployer.ProcessWrapper, deployer.ContainerInfo]) error {
	_, err := stream.Recv()
	return err
}

func (f *fixture) Accept() (net.Conn, error) {
	if c, ok := <-f.accepted; ok {
		return c, nil
	}
	return nil, net.ErrClosed
}

func (f *fixture) Close() error {
	f.closeOnce.Do(func() { close(f.accepted) })
	return nil
}

func (*fixture) Addr() net.Addr { return new(net.TCPAddr) }

func newFixture(t *testing.T, cfg Config) *fixture {
	f := &fixture{t: t, accepted: make(chan net.Conn)}
	f.Limiter = New(cfg, Callers{HasGrant: func(id pki.ID, _ kube.User) bool {
		return f.allGranted.Load() || strings.HasPrefix(id.Tenant(), "namespace dev")
	}})
	s := f.NewServer(insecure.NewCredentials(), encoding.GetCodecV2("proto"), grpc.WaitForHandlers(true))
	managersvc.RegisterManagerServer(s, f)
	deployersvc.RegisterProcessCollectorServer(s, f)
	go func() { _ = s.Serve(f) }()
	go f.Run(t.Context())
	// A sweep charges a write in progress as a blocked one. Keep sweeps from falling on the
	// same instant as the timeouts that cause writes.
	time.Sleep(time.Millisecond)
	t.Cleanup(s.Stop)
	return f
}

type pipe struct {
	net.Conn
	remote net.Addr
}

func (p pipe) RemoteAddr() net.Addr { return p.remote }

// dial connects as the ServiceAccount "NAMESPACE:NAME".
func (f *fixture) dial(account string) net.Conn {
	client, server := net.Pipe()
	remote := new(net.TCPAddr)
	f.accepted <- pipe{server, remote}
	synctest.Wait()
	value, _ := f.conns.Load(remote)
	ctx := context.WithValue(f.t.Context(), callKey{}, newCall(value.(*conn)))
	id := pki.ID{Cluster: "c", Role: pki.RoleClient, Name: pki.KubernetesName("system:serviceaccount:" + account)}
	f.recognizeUser(roles.WithUser(roles.WithCaller(ctx, id), "user"))
	return client
}

func (f *fixture) peer(account string, settings ...http2.Setting) *h2test.Peer {
	return h2test.New(f.t, f.dial(account), settings...)
}

func (f *fixture) client(account string) *grpc.ClientConn {
	nc := f.dial(account)
	cc, err := grpc.NewClient("passthrough:///x", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return nc, nil }))
	if err != nil {
		f.t.Fatal(err)
	}
	f.t.Cleanup(func() {
		_ = cc.Close()
		_ = nc.Close()
	})
	return cc
}

// wantServed checks that a new caller is served without any delay.
func (f *fixture) wantServed(account string) {
	f.t.Helper()
	start := time.Now()
	_, err := managersvc.NewManagerClient(f.client(account)).Version(f.t.Context(), new(emptypb.Empty))
	if delay := time.Since(start); err != nil || delay > 0 {
		f.t.Errorf("call of %s: %v after %s", account, err, delay)
	}
}

func (f *fixture) wantAtMost(class string, limit uint64) {
	f.t.Helper()
	synctest.Wait()
	if n := f.Stats().Bytes[class]; n > limit {
		f.t.Errorf("%s callers hold %d bytes, want at most %d", class, n, limit)
	}
}

func finishEmpty(p *h2test.Peer, method string) uint32 {
	id := p.Call(method)
	_ = p.WriteData(id, true, h2test.Prefix(0))
	return id
}

// fillTunnel makes the server buffer about 1 MiB.
func fillTunnel(p *h2test.Peer) {
	id := p.Call(tunnel)
	synctest.Wait()
	for range 60 {
		p.Send(id, make([]byte, 16<<10))
	}
}

func TestRequestsAreRefusedBeforeTheirBody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, Config{})
		p := f.peer("dev:a")
		huge, unfinished, unclosed := p.Call(version), p.Call(version), p.Call(watch)
		p.Send(huge, h2test.Prefix(4_190_000))
		p.Send(unfinished, h2test.Prefix(1))
		p.Send(unclosed, h2test.Prefix(0))
		synctest.Wait()
		if got := p.Status(huge); !strings.Contains(got, "has 4190000 bytes") || p.HasEnded(unfinished) {
			t.Errorf("status of a huge request = %q; a small one has ended: %t", got, p.HasEnded(unfinished))
		}
		time.Sleep(requestTimeout)
		f.wantAtMost("granted", connBytes)
		for _, id := range []uint32{unfinished, unclosed} {
			if got := p.Status(id); !strings.Contains(got, "did not arrive") {
				t.Errorf("status of stream %d = %q, want a timeout", id, got)
			}
		}
	})
}

func TestSmallMessagesThatDecodeLargeAreRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, Config{CallsPerSecond: -1})
		collector := deployersvc.NewProcessCollectorClient(f.client("dev:a"))
		report := func(processes int) error {
			info := new(deployer.ProcessInfo)
			list := info.ProtoReflect().Descriptor().Fields().ByName("proc_list").Number()
			info.ProtoReflect().SetUnknown(bytes.Repeat(append(protowire.AppendTag(nil, list, protowire.BytesType), 0), processes))
			stream, err := collector.ReportProcess(t.Context())
			if err == nil {
				_ = stream.Send(&deployer.ProcessWrapper{Msg: &deployer.ProcessWrapper_Process{Process: info}})
				_, err = stream.Recv()
			}
			return err
		}
		if err := report(10_000); errs.Reason(err) == reasonTooLarge {
			t.Errorf("a large container: %v", err)
		}
		if err := report(1_000_000); errs.Reason(err) != reasonTooLarge {
			t.Errorf("2 MB of empty processes: %v, want %s", err, reasonTooLarge)
		}
	})
}

func TestServiceAccountsShareTheMemoryOfTheirNamespace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, Config{MemoryMiB: 64, CallsPerSecond: -1})
		first := f.peer("dev-1:first")
		for i := range 12 {
			fillTunnel(f.peer(fmt.Sprint("dev-1:", i)))
		}
		f.wantAtMost("granted", 8<<20)
		id := finishEmpty(first, version)
		synctest.Wait()
		if got := first.Status(id); !strings.Contains(got, "namespace dev-1 has used up its 8 MiB") {
			t.Errorf("status = %q, want a refusal", got)
		}
		f.wantServed("dev-2:alice")
	})
}

func TestFullPoolEvictsTheLargestTenant(t *testing.T) {
	for class, prefix := range map[string]string{"ungranted": "pod", "granted": "dev"} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, Config{MemoryMiB: 16, CallsPerSecond: -1})
			quiet := []*h2test.Peer{f.peer("dev:alice"), f.peer("pod:bob")}
			for _, p := range quiet {
				p.Call(tunnel)
			}
			for i := range 20 {
				fillTunnel(f.peer(fmt.Sprint(prefix, i, ":a")))
			}
			f.wantAtMost(class, 10<<20)
			if slices.ContainsFunc(quiet, (*h2test.Peer).IsClosed) {
				t.Errorf("%s tenants evicted a quiet one", class)
			}
			f.wantServed("dev:carol")
			f.wantServed("pod:dave")
		})
	}
}

func TestUnreadResponses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, Config{MemoryMiB: 64, CallsPerSecond: -1})
		noWindow := http2.Setting{ID: http2.SettingInitialWindowSize}
		// gRPC keeps a response after its handler has returned.
		many := f.peer("dev-1:a", noWindow)
		var refused bool
		for range 8 << 20 / replyBytes {
			id := finishEmpty(many, watch)
			synctest.Wait()
			refused = refused || many.HasEnded(id)
		}
		if !refused {
			t.Error("unread responses are not charged")
		}
		one, slowTunnel := f.peer("dev-2:a", noWindow), f.peer("dev-2:b")
		finishEmpty(one, watch)
		fillTunnel(slowTunnel)
		time.Sleep(stallTimeout + 2*sweepInterval)
		synctest.Wait()
		if !many.IsClosed() || !one.IsClosed() || slowTunnel.IsClosed() {
			t.Errorf("closed: %t, %t and the tunnel's %t; want all but the tunnel's", many.IsClosed(), one.IsClosed(), slowTunnel.IsClosed())
		}
	})
}

func TestFloodsAreSlowedDown(t *testing.T) {
	for name, tt := range map[string]struct {
		send func(*h2test.Peer)
		cost float64
	}{
		"calls":           {func(p *h2test.Peer) { finishEmpty(p, version) }, 1},
		"unknown methods": {func(p *h2test.Peer) { finishEmpty(p, "/no/method") }, 1},
		"rapid resets":    {func(p *h2test.Peer) { _ = p.WriteRSTStream(p.Call(version), http2.ErrCodeCancel) }, 1},
		"settings":        {func(p *h2test.Peer) { _ = p.WriteSettings() }, frameCost},
		"ping replies":    {func(p *h2test.Peer) { _ = p.WritePing(true, [8]byte{}) }, frameCost},
		"window updates":  {func(p *h2test.Peer) { _ = p.WriteWindowUpdate(0, 1) }, frameCost},
		"unknown frames":  {func(p *h2test.Peer) { _ = p.WriteRawFrame(99, 0, 0, make([]byte, 16<<10)) }, 1},
		"stray data":      {func(p *h2test.Peer) { p.Send(1, make([]byte, 16<<10)) }, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, Config{CallsPerSecond: 100})
			p, start := f.peer("pod:a"), time.Now()
			const calls = 50 // at 10 a second, after a burst of 20
			for range int(calls / tt.cost) {
				tt.send(p)
			}
			if took := time.Since(start); took < 2*time.Second || p.IsClosed() {
				t.Errorf("%s took %s, closed: %t; want a delay", name, took, p.IsClosed())
			}
			f.wantServed("dev:alice")
			time.Sleep(sweepInterval)
			f.wantAtMost("ungranted", connBytes)
		})
	}
}

func TestEndlessHeadersAndSettings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, Config{CallsPerSecond: 100})
		p, start := f.peer("pod:a"), time.Now()
		_ = p.WriteHeaders(http2.HeadersFrameParam{StreamID: 1})
		for range 5000 {
			_ = p.WriteContinuation(1, false, nil)
		}
		if took := time.Since(start); took < 2*time.Second {
			t.Errorf("empty continuations took %s, want a delay", took)
		}
		headers, settings := f.peer("dev:a"), f.peer("dev:b")
		_ = headers.WriteHeaders(http2.HeadersFrameParam{StreamID: 1})
		for range 8 {
			_ = headers.WriteContinuation(1, false, bytes.Repeat([]byte{0x90}, 1<<10)) // each byte is a field of 60
		}
		_ = settings.WriteSettings(make([]http2.Setting, 2000)...)
		synctest.Wait()
		if !headers.IsClosed() || !settings.IsClosed() {
			t.Errorf("closed after huge headers: %t, after huge settings: %t", headers.IsClosed(), settings.IsClosed())
		}
	})
}

func TestCallersWithoutAGrantShareOneRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, Config{CallsPerSecond: 100})
		var peers []*h2test.Peer
		for i := range 10 {
			peers = append(peers, f.peer(fmt.Sprint("pod", i, ":a")))
		}
		var calls atomic.Int64
		for _, p := range peers {
			go func() {
				for !p.IsClosed() {
					finishEmpty(p, version)
					calls.Add(1)
				}
			}()
		}
		time.Sleep(5 * time.Second)
		calls.Store(0)
		time.Sleep(10 * time.Second)
		if n := calls.Load(); n < 100 || n > 220 {
			t.Errorf("ten tenants made %d calls in 10 s, want about 20 a second", n)
		}
		f.wantServed("dev:alice")
		f.wantServed("newcomer:bob")
	})
}

func TestGrantMovesAnOpenConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, Config{})
		p := f.peer("pod:a")
		for _, granted := range []bool{false, true, false} {
			f.allGranted.Store(granted)
			finishEmpty(p, version)
			synctest.Wait()
			if got := f.Stats().Bytes; (got["granted"] > 0) != granted || (got["ungranted"] > 0) == granted {
				t.Errorf("with a grant: %t, usage is %v", granted, got)
			}
			time.Sleep(reclassifyInterval + time.Second)
		}
	})
}

func TestNothingIsLeftBehind(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, Config{})
		conn := f.dial("dev:a")
		p := h2test.New(t, conn)
		fillTunnel(p)
		finishEmpty(p, watch)
		p.Send(p.Call(version), h2test.Prefix(10))
		_ = conn.Close()
		time.Sleep(maxDebt)
		f.mu.Lock()
		defer f.mu.Unlock()
		for class, p := range f.pools {
			if p.bytes != 0 || len(p.accounts) > 0 {
				t.Errorf("pool %s has %d bytes and the accounts %v", shares[class].name, p.bytes, slices.Collect(maps.Keys(p.accounts)))
			}
		}
	})
}

// gRPC keeps the reply to a reset stream until its writer gets there.
func TestRepliesToResetStreamsAreCharged(t *testing.T) {
	for name, call := range map[string]func(*h2test.Peer) uint32{
		"response": func(p *h2test.Peer) uint32 { return finishEmpty(p, watch) },
		// The refusal quotes each byte as four.
		"refusal": func(p *h2test.Peer) uint32 { return p.CallAs(version, strings.Repeat("\x80", replyBytes/4)) },
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, Config{MemoryMiB: 64, CallsPerSecond: -1})
			flood := func(p *h2test.Peer) (err error) {
				for i := 0; i < 8<<20/replyBytes && err == nil; i++ {
					id := call(p)
					synctest.Wait()
					err = p.WriteRSTStream(id, http2.ErrCodeCancel)
				}
				return err
			}
			if flood(h2test.NewDeaf(t, f.dial("dev-1:deaf"))) == nil {
				t.Errorf("%s: the server keeps more than a tenant's share for a peer that does not read", name)
			}
			if err := flood(f.peer("dev-2:reader")); err != nil {
				t.Errorf("%s: a peer that reads was disconnected: %v", name, err)
			}
			time.Sleep(3 * sweepInterval)
			f.wantAtMost("granted", connBytes)
		})
	}
}

// gRPC forgets the ID of a malformed request, so lower ones would escape the meter.
func TestStreamIDsMustIncrease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFixture(t, Config{}).peer("pod:a")
		_ = p.WriteHeaders(http2.HeadersFrameParam{StreamID: 1<<31 - 1, BlockFragment: []byte("\x00\x01A\x00"), EndHeaders: true})
		p.Call(version)
		synctest.Wait()
		if !p.IsClosed() {
			t.Error("the connection is still open")
		}
	})
}

func TestCompressedRequestsAreRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := managersvc.NewManagerClient(newFixture(t, Config{}).client("dev:a"))
		req := new(emptypb.Empty)
		req.ProtoReflect().SetUnknown([]byte{8, 0}) // an empty message is never compressed
		if _, err := client.Version(t.Context(), req, grpc.UseCompressor(gzip.Name)); !strings.Contains(fmt.Sprint(err), "not supported") {
			t.Errorf("Version with gzip: %v", err)
		}
	})
}
