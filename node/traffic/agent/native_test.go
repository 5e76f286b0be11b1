//go:build linux

package agent

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
)

func native(i *nodev1.Intercept) { i.GrpcTunnel = nil }

// A nativeClient is the session client-1, connected to node by a pipe.
type nativeClient struct {
	node *carrier.Node
	// missed sums the counts that the node has reported.
	missed atomic.Uint64
	// warnings has the key "MESSAGE; HINT" for each warning.
	warnings sync.Map
	// caught has the bytes of each caught exchange as a key, and its description as the value.
	caught sync.Map
	// While muted is set, the node gets nothing that the client sends.
	muted atomic.Bool

	mu      sync.Mutex
	conn    net.Conn      // guarded by mu
	offline bool          // guarded by mu
	served  chan struct{} // guarded by mu; closed once the node has let go of conn
}

// startNativeClient starts a client that connects every stream to the TCP address target.
func startNativeClient(t *testing.T, target string) *nativeClient {
	ca, c := fakemanager.New(t, 0), new(nativeClient)
	policy := pki.Policy{ALPN: []string{carrier.ALPN}, Roles: []pki.Role{pki.RoleClient, pki.RoleNode}}
	cfg := carrier.Config{Budget: new(flow.Budget), Logger: slog.New(slog.DiscardHandler)}
	cfg.TLS = pki.ServerConfig(ca.Credentials(pki.RoleNode, "node-a"), policy)
	c.node = carrier.NewNode(carrier.NodeConfig{Config: cfg, Authorize: func([]byte, pki.ID) (string, error) { return "client-1", nil }})

	cfg.TLS = pki.ClientConfig(ca.Credentials(pki.RoleClient, "alice"), policy)
	cfg.Handle = func(ctx context.Context, st *carrier.Stream) {
		defer st.Close()
		if m := st.Request().GetMissed(); m != nil {
			c.missed.Add(m.GetCount())
			st.Accept()
		} else if w := st.Request().GetWarning(); w != nil {
			c.warnings.Store(w.GetMessage()+"; "+w.GetHint(), nil)
			st.Accept()
		} else if h := st.Request().GetCaught(); h != nil {
			var data strings.Builder
			for _, part := range h.GetParts() {
				_, _ = io.CopyN(&data, st, part.GetKept())
			}
			c.caught.Store(data.String(), h)
			st.Accept()
		} else if conn, err := net.Dial("tcp", target); err != nil {
			st.Reset(errs.New(codes.Unavailable, tunnel.ReasonRejected, "%v", err))
		} else {
			_ = carrier.Splice(ctx, st, conn)
		}
	}
	var serving sync.WaitGroup
	client := carrier.NewClient(carrier.ClientConfig{Config: cfg, Dial: func(_ context.Context, attempt int) (net.Conn, string, error) {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.offline || attempt > 0 {
			return nil, "", carrier.ErrNoPath
		}
		near, far := net.Pipe()
		served := make(chan struct{})
		c.conn, c.served = near, served
		serving.Go(func() {
			defer close(served)
			_ = c.node.Serve(far, nil)
		})
		return mutableConn{near, &c.muted}, "pipe", nil
	}})
	t.Cleanup(func() {
		client.Close()
		c.node.Close()
		serving.Wait()
	})
	return c
}

func (c *nativeClient) setOffline(offline bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.offline = offline
	c.conn.Close()
	<-c.served
}

type mutableConn struct {
	net.Conn
	muted *atomic.Bool
}

func (c mutableConn) Write(p []byte) (int, error) {
	if c.muted.Load() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

func TestRequestThatMayHaveRunIsNotRepeated(t *testing.T) {
	for request, mayRepeat := range map[string]bool{
		"GET /a HTTP/1.1\r\n\r\n": true, "POST /pay HTTP/1.1\r\nContent-Length: 0\r\n\r\n": false, "INCR visits\r\n": false,
	} {
		t.Run(request[:3], func(t *testing.T) {
			t.Parallel()
			laptop, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			defer laptop.Close()
			r, client := newNativeFixture(t, laptop.Addr().String())
			r.activate(native)
			client.muted.Store(true)
			caller := r.dial()
			_, _ = io.WriteString(caller, request)
			local, err := laptop.Accept()
			if err != nil {
				t.Fatal(err)
			}
			defer local.Close()
			if _, err := io.ReadFull(local, make([]byte, len(request))); err != nil {
				t.Fatal(err)
			}
			client.setOffline(true)
			if mayRepeat {
				expectGreeting(t, caller, "app")
			} else if got, err := io.ReadAll(caller); len(got) > 0 || err == nil {
				t.Errorf("the caller got %q, %v; want a reset", got, err)
			} else {
				r.awaitCount("reset", "unconfirmed", 1)
			}
		})
	}
}

func newNativeFixture(t *testing.T, target string) (*fixture, *nativeClient) {
	c := startNativeClient(t, target)
	return newFixture(t, fixtureOptions{forwarder: forward.Config{Carriers: c.node}}), c
}

func (r *fixture) awaitArmed(want float64) {
	r.t.Helper()
	wait.Until(r.t, "the armed ports to change", func() bool { return metricValue(r.t, r.metrics.armed) == want })
}

func TestAbsentNativeClient(t *testing.T) {
	t.Parallel()
	r, client := newNativeFixture(t, startGreeter(t, "laptop"))
	r.activate(native)
	established := r.dial()
	expectGreeting(t, established, "laptop")
	client.setOffline(true)

	// The request exceeds the stream's window, so only part of it is read and replayed.
	request := bytes.Repeat([]byte("0123456"), flow.MinWindow)
	undelivered := r.dial()
	go func() { _, _ = undelivered.Write(request) }()
	expectGreeting(t, undelivered, "app")
	if got, err := io.ReadAll(io.LimitReader(undelivered, int64(len(request)))); err != nil || !bytes.Equal(got, request) {
		t.Errorf("application echoed %d bytes, %v; want the request", len(got), err)
	}
	r.awaitArmed(0)
	expectGreeting(t, r.dial(), "app")

	client.setOffline(false)
	r.awaitArmed(1)
	expectGreeting(t, r.dial(), "laptop")
	expectEcho(t, established, "still here")
	wait.Until(t, "a report of both connections", func() bool { return client.missed.Load() == 2 })
	if calls := r.manager.Calls("Tunnel"); len(calls) > 0 {
		t.Errorf("node opened upstream tunnels: %v", calls)
	}
}

func TestUndeliveredConnectionToReplacedAppIsReset(t *testing.T) {
	t.Parallel()
	r, client := newNativeFixture(t, "")
	r.activate(native, func(i *nodev1.Intercept) { i.Replace = true })
	client.setOffline(true)
	r.expectDialReset()
	r.awaitCount("reset", "replaced_app", 1)
}

func TestRejectedStreamResetsDownstream(t *testing.T) {
	t.Parallel()
	r, _ := newNativeFixture(t, "")
	r.activate(native)
	r.expectDialReset()
	r.awaitCount("reset", "dial_rejected", 1)
}

func TestExpiredLeaseEndsIntercept(t *testing.T) {
	t.Parallel()
	r, _ := newNativeFixture(t, startGreeter(t, "laptop"))
	r.activate(native)
	established := r.dial()
	expectGreeting(t, established, "laptop")
	r.activate(native, func(i *nodev1.Intercept) {
		i.State = active
		i.LeaseUntil = time.Now().Add(250 * time.Millisecond).UnixNano()
	})
	awaitReset(t, established)
	r.awaitArmed(0)
	expectGreeting(t, r.dial(), "app")
}

// denyLeases makes the manager deny or allow every lease.
func (r *fixture) denyLeases(deny bool) {
	r.manager.OnHold(func(*carrierv1.Access) error {
		if deny {
			return errs.New(codes.NotFound, "INTERCEPT_NOT_FOUND", "intercept not found")
		}
		return nil
	})
}

func TestConnectionsLastAsLongAsTheIntercept(t *testing.T) {
	t.Parallel()
	r, _ := newNativeFixture(t, startGreeter(t, "laptop"))
	r.activate(native)
	first, second := r.dial(), r.dial()
	expectGreeting(t, first, "laptop")
	expectGreeting(t, second, "laptop")
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", native, func(i *nodev1.Intercept) { i.State = ownerAway }))
	r.awaitArmed(0)
	expectEcho(t, first, "still here")
	r.manager.SetIntercepts()
	awaitReset(t, second)
}

func TestLeaseEndsConnectionsWithoutDesiredState(t *testing.T) {
	t.Parallel()
	for name, release := range map[string]func(*Agent, context.Context) error{
		"active": (*Agent).Flush, "withdrawn": (*Agent).Withdraw, "yielded": (*Agent).Yield, "retired": (*Agent).Retire,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r, _ := newNativeFixture(t, startGreeter(t, "laptop"))
			r.activate(native)
			first, second := r.dial(), r.dial()
			expectGreeting(t, first, "laptop")
			expectGreeting(t, second, "laptop")
			r.stopSync()
			if err := release(r.agent, t.Context()); err != nil {
				t.Fatal(err)
			}
			expectEcho(t, first, "still here")
			r.denyLeases(true)
			awaitReset(t, second)
		})
	}
}

func TestReusedNameEndsConnections(t *testing.T) {
	t.Parallel()
	r, _ := newNativeFixture(t, startGreeter(t, "laptop"))
	r.activate(native)
	stolen := r.dial()
	expectGreeting(t, stolen, "laptop")
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", native, func(i *nodev1.Intercept) {
		i.CreateRevision, i.Wiretap = 7, true
	}))
	awaitReset(t, stolen)
}

// A stuckBackend blocks the driver, which polls Passed, while stuck is set.
type stuckBackend struct {
	steal.Backend
	stuck   atomic.Bool
	entered chan struct{}
	release <-chan struct{}
}

func (b *stuckBackend) Passed(k steal.Key) (uint32, error) {
	if b.stuck.Load() {
		signal(b.entered)
		<-b.release
	}
	return b.Backend.Passed(k)
}

func TestBusyAgentDelaysNoRevocation(t *testing.T) {
	t.Parallel()
	client := startNativeClient(t, startGreeter(t, "laptop"))
	backend := &stuckBackend{entered: make(chan struct{}, 1), release: t.Context().Done()}
	r := newFixture(t, fixtureOptions{forwarder: forward.Config{Carriers: client.node}, wrap: func(attach attachFunc) attachFunc {
		return func(ctx context.Context, pod *workload.Pod) (_ steal.Backend, err error) {
			backend.Backend, err = attach(ctx, pod)
			return backend, err
		}
	}})
	r.activate(native)
	stolen := r.dial()
	expectGreeting(t, stolen, "laptop")
	backend.stuck.Store(true)
	<-backend.entered
	r.denyLeases(true)
	awaitReset(t, stolen)
	expectGreeting(t, r.dial(), "app")
}

func TestInterceptReturnsWithItsLease(t *testing.T) {
	t.Parallel()
	r, _ := newNativeFixture(t, startGreeter(t, "laptop"))
	r.activate(native)
	r.denyLeases(true)
	r.awaitArmed(0)
	expectGreeting(t, r.dial(), "app")
	r.denyLeases(false)
	r.awaitArmed(1)
	expectGreeting(t, r.dial(), "laptop")
}
