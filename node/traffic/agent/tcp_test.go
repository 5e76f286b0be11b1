//go:build linux

package agent

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/node/traffic/forward"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/tcptest"
	"trivet/test/kit/wait"
	"trivet/tunnel/upstream"
)

func isReset(err error) bool { return errors.Is(err, syscall.ECONNRESET) }

func awaitReset(t *testing.T, c net.Conn) {
	t.Helper()
	if n, err := c.Read(make([]byte, 1)); !isReset(err) {
		t.Fatalf("Read() = %d, %v; want a reset", n, err)
	}
}

// expectDialReset connects and expects a reset, which can arrive before Dial
// returns.
func (r *fixture) expectDialReset() {
	r.t.Helper()
	c, err := net.DialTimeout("tcp", r.proxyAddr, 5*time.Second)
	if isReset(err) {
		return
	}
	if err != nil {
		r.t.Fatal(err)
	}
	defer c.Close()
	awaitReset(r.t, c)
}

func TestTunnelCopiesBothDirections(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	seen := make(chan upstream.StreamInfo, 1)
	owner := fakemanager.ForwardTo(startGreeter(t, "laptop"))
	var client atomic.Value
	r.manager.OnTunnel(func(s *fakemanager.Server, info upstream.StreamInfo, c string, stream upstream.Stream) error {
		client.Store(c)
		seen <- info
		return owner(s, info, c, stream)
	})
	r.activate()
	c := r.dial()
	expectGreeting(t, c, "laptop")
	big := strings.Repeat("0123456789abcdef", 1<<16)
	var wg sync.WaitGroup
	wg.Go(func() {
		if _, err := io.WriteString(c, big); err != nil {
			t.Error(err)
		}
		if err := c.(*net.TCPConn).CloseWrite(); err != nil {
			t.Error(err)
		}
	})
	got, err := io.ReadAll(c)
	wg.Wait()
	if err != nil || !bytes.Equal(got, []byte(big)) {
		t.Fatalf("sent %d bytes, received %d, %v", len(big), len(got), err)
	}
	info := <-seen
	if info.SessionID != session || client.Load() != "client-1" {
		t.Errorf("unexpected tunnel session %q, client %q", info.SessionID, client.Load())
	}
	if got, want := info.ConnID.Source().String(), c.LocalAddr().String(); got != want {
		t.Errorf("source = %s, want %s", got, want)
	}
	if got, want := info.ConnID.Destination().String(), "127.0.0.1:3000"; got != want {
		t.Errorf("destination = %s, want %s", got, want)
	}
	r.awaitCount("tunnel", "clean", 1)
	if got := r.metric("trivet_node_tunnel_bytes_total", "to_client"); got != float64(len(big)) {
		t.Errorf("bytes to client = %v, want %d", got, len(big))
	}
}

func TestHeldConnectionIsRetriedOnTheOtherServer(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{servers: 2})
	owner := fakemanager.ForwardTo(startGreeter(t, "laptop"))
	r.manager.OnTunnel(func(s *fakemanager.Server, info upstream.StreamInfo, c string, stream upstream.Stream) error {
		if s == r.servers[0] {
			return status.Error(codes.Unavailable, "client has no dial stream on this server")
		}
		return owner(s, info, c, stream)
	})
	r.activate()
	c := r.dial()
	// Early data must survive the failed first attempt.
	if _, err := io.WriteString(c, "early "); err != nil {
		t.Fatal(err)
	}
	expectGreeting(t, c, "laptop")
	if err := c.(*net.TCPConn).CloseWrite(); err != nil {
		t.Fatal(err)
	}
	if got, err := io.ReadAll(c); err != nil || string(got) != "early " {
		t.Fatalf("unexpected echo %q, %v", got, err)
	}
	if r.metric("trivet_node_tunnel_retries_total") == 0 {
		t.Error("retries = 0, want at least 1")
	}
}

func TestLostDialRequestIsRetried(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{servers: 2})
	owner := fakemanager.ForwardTo(startGreeter(t, "laptop"))
	var requests atomic.Int32
	r.manager.OnTunnel(func(s *fakemanager.Server, info upstream.StreamInfo, c string, stream upstream.Stream) error {
		if requests.Add(1) == 1 {
			return fakemanager.Silent(s, info, c, stream)
		}
		return owner(s, info, c, stream)
	})
	r.activate()
	expectGreeting(t, r.dial(), "laptop")
}

func TestRejectedDialResetsDownstream(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.manager.OnTunnel(fakemanager.Reject)
	r.activate()
	r.expectDialReset()
	r.awaitCount("reset", "dial_rejected", 1)
}

func TestUnreachableClientFallsBackToApp(t *testing.T) {
	t.Parallel()
	for name, away := range map[string]fakemanager.TunnelFunc{"no dial stream": nil, "no answer": fakemanager.Silent} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newFixture(t, fixtureOptions{forwarder: forward.Config{HoldTimeout: 500 * time.Millisecond}})
			r.manager.OnTunnel(away)
			r.activate()
			c := r.dial()
			expectGreeting(t, c, "app")
			expectEcho(t, c, "hello app")
			r.awaitCount("app", "owner_away", 1)
		})
	}
}

func TestUnreachableClientIsRemembered(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{forwarder: forward.Config{HoldTimeout: 500 * time.Millisecond}})
	var requested sync.Map // by source address
	r.manager.OnTunnel(func(s *fakemanager.Server, info upstream.StreamInfo, c string, stream upstream.Stream) error {
		requested.Store(info.ConnID.Source().String(), true)
		return fakemanager.Silent(s, info, c, stream)
	})
	r.activate()
	expectGreeting(t, r.dial(), "app")
	second := r.dial()
	expectGreeting(t, second, "app")
	if _, ok := requested.Load(second.LocalAddr().String()); ok {
		t.Error("second connection waited for a client that was known to be away")
	}

	r.manager.OnTunnel(fakemanager.ForwardTo(startGreeter(t, "laptop")))
	wait.Until(t, "a connection to reach the client", func() bool {
		c := r.dial()
		defer c.Close()
		line, _ := bufio.NewReader(c).ReadString('\n')
		return line == "laptop\n"
	})
}

func TestReplaceDisablesFallback(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{forwarder: forward.Config{HoldTimeout: 300 * time.Millisecond}})
	r.activate(func(i *nodev1.Intercept) { i.Replace = true })
	r.expectDialReset()
	r.awaitCount("reset", "replaced_app", 1)
}

func TestHeldConnectionGoesToTheAppWhenTheInterceptEnds(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.manager.OnTunnel(fakemanager.Silent)
	r.activate()
	c := r.dial()
	wait.Until(t, "a held connection", func() bool { return r.metric("trivet_node_connections_held") == 1 })
	r.manager.SetIntercepts()
	expectGreeting(t, c, "app")
	r.awaitCount("app", "no_intercept", 0) // still open
	expectEcho(t, c, "hello app")
	r.awaitCount("app", "no_intercept", 1)
}

func TestOpenConnectionOutlivesTheIntercept(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.manager.OnTunnel(fakemanager.ForwardTo(startGreeter(t, "laptop")))
	r.activate()
	c := r.dial()
	expectGreeting(t, c, "laptop")
	r.manager.SetIntercepts()
	wait.Until(t, "a disarmed port", func() bool { return metricValue(t, r.metrics.armed) == 0 })
	expectEcho(t, c, "still here")
}

func TestBrokenTunnelResetsDownstream(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	broken := make(chan struct{})
	r.manager.OnTunnel(func(_ *fakemanager.Server, _ upstream.StreamInfo, _ string, stream upstream.Stream) error {
		err := errors.Join(stream.Send(upstream.NewDialOK()), stream.Send(upstream.NewNormal([]byte("half a bo"))))
		<-broken
		return errors.Join(err, status.Error(codes.Unavailable, "the other server died"))
	})
	r.activate()
	c := r.dial()
	if _, err := io.ReadFull(c, make([]byte, 9)); err != nil {
		t.Fatal(err)
	}
	close(broken)
	awaitReset(t, c)
	r.awaitCount("tunnel", "interrupted", 1)
}

func TestServerDeathResetsOpenTunnels(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{servers: 2})
	r.manager.OnTunnel(fakemanager.ForwardTo(startGreeter(t, "laptop")))
	r.activate()
	c := r.dial()
	expectGreeting(t, c, "laptop")
	r.servers[0].Kill()
	awaitReset(t, c)
	expectGreeting(t, r.dial(), "laptop")
}

func TestHeldLimitFallsBackToApp(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{forwarder: forward.Config{MaxHeld: 2}})
	r.manager.OnTunnel(fakemanager.Silent)
	r.activate()
	r.dial()
	r.dial()
	wait.Until(t, "two held connections", func() bool { return r.metric("trivet_node_connections_held") == 2 })
	c := r.dial()
	expectGreeting(t, c, "app")
	expectEcho(t, c, "")
	r.awaitCount("app", "held_limit", 1)
}

func TestUnreachableAppResetsConnection(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{app: tcptest.ReserveAddr(t), forwarder: forward.Config{HoldTimeout: 100 * time.Millisecond}})
	r.activate()
	r.expectDialReset()
	r.awaitCount("reset", "app_unreachable", 1)
}
