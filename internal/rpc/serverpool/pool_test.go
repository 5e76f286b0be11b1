package serverpool_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/rpc/dialer"
	"trivet/internal/rpc/serverpool"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/errtest"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var errNoQuorum = errs.New(codes.Unavailable, "NO_QUORUM", "no leader")

// faults are the ways in which a server can go down and stay down.
var faults = map[string]func(*fakemanager.Server){
	"killed": (*fakemanager.Server).Kill,
	"hung":   (*fakemanager.Server).Hang,
}

// forEachFault runs test once per fault against a new three-server manager.
func forEachFault(t *testing.T, test func(t *testing.T, m *fakemanager.Manager, fail func(*fakemanager.Server))) {
	for name, fail := range faults {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, fakemanager.New(t, 3), fail)
		})
	}
}

// connect returns a pool for m and its first connection. The pool tries the servers strictly in order,
// however slow a handshake is.
func connect(t *testing.T, m *fakemanager.Manager) (*serverpool.Pool, *serverpool.Conn) {
	t.Helper()
	return connectStaggered(t, m, time.Hour)
}

func connectStaggered(t *testing.T, m *fakemanager.Manager, stagger time.Duration) (*serverpool.Pool, *serverpool.Conn) {
	t.Helper()
	pool, err := serverpool.New(serverpool.Config{
		Servers:       m.Addresses(),
		Credentials:   serverpool.MutualTLS(m.Credentials(pki.RoleClient, "alice")),
		OutageTimeout: -1,
		DialStagger:   stagger,
		PingAfter:     50 * time.Millisecond,
		PingTimeout:   time.Second,
		Logger:        slog.New(slog.NewTextHandler(t.Output(), nil)),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(pool.Close)
	conn, err := pool.Current(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return pool, conn
}

// wantServer checks which server handles a unary RPC.
func wantServer(t *testing.T, pool *serverpool.Pool, want string) {
	t.Helper()
	resp, err := operatorsvc.NewOperatorClient(pool).Status(t.Context(), new(operatorv1.StatusRequest))
	if err != nil || resp.GetServer() != want {
		t.Fatalf("Status() = server %q, %v; want server %q", resp.GetServer(), err, want)
	}
}

func wantRetired(t *testing.T, conn *serverpool.Conn, reason string) {
	t.Helper()
	wait.Until(t, "the connection to be retired", func() bool { return conn.Cause() != nil })
	if !errtest.Is(conn.Cause(), reason) {
		t.Errorf("Cause() = %v, want %s", conn.Cause(), reason)
	}
}

// watchHealth opens a stream and receives its first message.
func watchHealth(ctx context.Context, conn grpc.ClientConnInterface) (healthpb.Health_WatchClient, error) {
	stream, err := healthpb.NewHealthClient(conn).Watch(ctx, new(healthpb.HealthCheckRequest))
	if err == nil {
		_, err = stream.Recv()
	}
	return stream, err
}

func TestFailoverWrapsAround(t *testing.T) {
	t.Parallel()
	m := fakemanager.New(t, 3)
	pool, _ := connect(t, m)
	for i, next := range []string{"s2", "s3", "s1"} {
		conn, err := pool.Current(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		m.Servers[i].Kill()
		wantServer(t, pool, next)
		<-conn.Retired()
		m.Servers[i].Start()
	}
}

func TestUnaryCallsFailOver(t *testing.T) {
	t.Parallel()
	forEachFault(t, func(t *testing.T, m *fakemanager.Manager, fail func(*fakemanager.Server)) {
		pool, _ := connect(t, m)
		fail(m.Servers[0])
		wantServer(t, pool, "s2")
		fail(m.Servers[1])
		wantServer(t, pool, "s3")
	})
}

func TestFirstServerDownAtStartup(t *testing.T) {
	t.Parallel()
	forEachFault(t, func(t *testing.T, m *fakemanager.Manager, fail func(*fakemanager.Server)) {
		fail(m.Servers[0])
		m.Servers[2].Kill() // so that it cannot overtake s2
		pool, _ := connectStaggered(t, m, time.Second)
		wantServer(t, pool, "s2")
	})
}

func TestRetrySkipsServerThatIsDown(t *testing.T) {
	t.Parallel()
	forEachFault(t, func(t *testing.T, m *fakemanager.Manager, fail func(*fakemanager.Server)) {
		pool, _ := connect(t, m)
		fail(m.Servers[1])
		for range 2 { // before and after the pool learns that s2 is down
			m.InjectErrors("Status", errNoQuorum)
			wantServer(t, pool, "s3")
		}
		wantServer(t, pool, "s1")
	})
}

func TestDoRestartsInterruptedStream(t *testing.T) {
	t.Parallel()
	forEachFault(t, func(t *testing.T, m *fakemanager.Manager, fail func(*fakemanager.Server)) {
		pool, _ := connect(t, m)
		var got []string
		err := pool.Do(t.Context(), func(ctx context.Context, conn *serverpool.Conn) error {
			got = append(got, conn.Server)
			stream, err := watchHealth(ctx, conn)
			if err == nil && conn.Server == "s1" {
				fail(m.Servers[0])
				_, err = stream.Recv()
			}
			return err
		})
		if want := []string{"s1", "s2"}; err != nil || !slices.Equal(got, want) {
			t.Errorf("Do() = %v after attempts on %v, want nil after %v", err, got, want)
		}
	})
}

func TestDrainingServerKeepsOpenStreams(t *testing.T) {
	t.Parallel()
	m := fakemanager.New(t, 2)
	pool, conn := connect(t, m)
	stream, err := watchHealth(t.Context(), conn)
	if err != nil {
		t.Fatal(err)
	}
	drained := m.Servers[0].Drain()
	wantRetired(t, conn, "UNAVAILABLE: shutting down")
	wantServer(t, pool, "s2")
	m.Servers[0].Health.Shutdown()
	if resp, err := stream.Recv(); resp.GetStatus() != healthpb.HealthCheckResponse_NOT_SERVING {
		t.Errorf("Recv() from the draining server = %v, %v; want NOT_SERVING", resp, err)
	}
	m.Servers[0].Kill()
	<-drained
}

func TestUnhealthyServerIsLastResort(t *testing.T) {
	t.Parallel()
	m := fakemanager.New(t, 2)
	m.Servers[0].Health.Shutdown()
	pool, conn := connect(t, m)
	wantServer(t, pool, "s2")

	m.Servers[1].Health.Shutdown()
	other, _ := connect(t, m)
	wantServer(t, other, "s1")

	m.Servers[0].Health.Resume()
	wantRetired(t, conn, "UNAVAILABLE: not serving")
	wantServer(t, pool, "s1")
}

func TestHungServerFailsOpenStreams(t *testing.T) {
	t.Parallel()
	m := fakemanager.New(t, 2)
	pool, conn := connect(t, m)
	data, err := conn.Data()
	if err != nil {
		t.Fatal(err)
	}
	control, controlErr := watchHealth(t.Context(), pool)
	bulk, bulkErr := watchHealth(t.Context(), data)
	if err := errors.Join(controlErr, bulkErr); err != nil {
		t.Fatal(err)
	}
	m.Servers[0].Hang()
	if _, err := control.Recv(); !errtest.Is(err, "UNAVAILABLE: lost connection") {
		t.Errorf("Recv() = %v, want Unavailable with reason %s", err, "UNAVAILABLE: lost connection")
	}
	if _, err := bulk.Recv(); err == nil {
		t.Error("Recv() on the data connection succeeded, want an error")
	}
	if got := pool.Hangs(); got != 1 {
		t.Errorf("Hangs() = %d, want 1", got)
	}
}

// slowWriter limits a connection's upload to about 50 KiB/s.
type slowWriter struct{ net.Conn }

func (c slowWriter) Write(b []byte) (int, error) {
	time.Sleep(time.Duration(len(b)) * 20 * time.Microsecond)
	return c.Conn.Write(b)
}

func TestSlowUploadIsNotAHang(t *testing.T) {
	t.Parallel()
	m := fakemanager.New(t, 1)
	pool, err := serverpool.New(serverpool.Config{
		Servers:     m.Addresses(),
		Credentials: serverpool.MutualTLS(m.Credentials(pki.RoleClient, "alice")),
		PingAfter:   50 * time.Millisecond,
		PingTimeout: time.Second,
		Dialer: dialer.Func(func(ctx context.Context, address string) (net.Conn, error) {
			conn, err := dialer.TCP{}.Dial(ctx, address)
			return slowWriter{conn}, err
		}),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()
	// Headers are not flow controlled, so the server is silent while they arrive.
	ctx := metadata.AppendToOutgoingContext(t.Context(), "padding", strings.Repeat("~", 128<<10))
	if _, err := operatorsvc.NewOperatorClient(pool).Status(ctx, new(operatorv1.StatusRequest)); err != nil || pool.Hangs() != 0 {
		t.Errorf("Status() = %v with %d hangs, want success and none", err, pool.Hangs())
	}
}

func TestMissedHeartbeat(t *testing.T) {
	t.Parallel()
	m := fakemanager.New(t, 2)
	// The standard Watch sends only the first heartbeat.
	m.Servers[0].Health.SetServingStatus(serverpool.HeartbeatService, healthpb.HealthCheckResponse_SERVING)
	pool, err := serverpool.New(serverpool.Config{
		Servers: m.Addresses(), Credentials: serverpool.MutualTLS(m.Credentials(pki.RoleNode, "node-1")), Heartbeats: true,
	})
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()
	conn, err := pool.Current(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the pool listens again", func() bool { return len(m.Calls("Watch")) > 1 })
	if err := conn.Cause(); err != nil {
		t.Fatalf("a server that answers health checks was retired: %v", err)
	}
	m.Server(conn.Server).Hang()
	wantRetired(t, conn, "UNAVAILABLE: has not responded")
}

// A lateContext has a deadline whose timer does not fire.
type lateContext struct {
	context.Context
	deadline time.Time
}

func (c *lateContext) Deadline() (time.Time, bool) { return c.deadline, !c.deadline.IsZero() }

func TestTimeoutOfRetryKeepsTheCause(t *testing.T) {
	t.Parallel()
	pool, _ := connect(t, fakemanager.New(t, 1))
	ctx := &lateContext{Context: t.Context()}
	attempts := 0
	err := pool.Do(ctx, func(context.Context, *serverpool.Conn) error {
		attempts++
		if attempts == 1 {
			return errNoQuorum
		}
		ctx.deadline = time.Now()
		return context.DeadlineExceeded
	})
	if !errors.Is(err, errNoQuorum) {
		t.Errorf("Do() = %v, want %v", err, errNoQuorum)
	}
}

func TestTimeoutNamesTheServer(t *testing.T) {
	t.Parallel()
	pool, conn := connect(t, fakemanager.New(t, 1))
	_, err := healthpb.NewHealthClient(pool).Check(&lateContext{t.Context(), time.Now()}, new(healthpb.HealthCheckRequest))
	if e := errs.From(err); errs.Code(err) != codes.DeadlineExceeded || !strings.Contains(e.Message, conn.Server) || e.Hint == "" {
		t.Errorf("Check() = %v, want a timeout that names %s and has a hint", err, conn.Server)
	}
}

func TestPatienceDelaysTheSecondDial(t *testing.T) {
	m := fakemanager.New(t, 3)
	m.Servers[0].Hang()
	var calls atomic.Int64
	const patientCalls = 20
	pool, err := serverpool.New(serverpool.Config{
		Servers: m.Addresses(), Credentials: serverpool.MutualTLS(m.Credentials(pki.RoleClient, "alice")), DialStagger: time.Millisecond,
		Patience: func() time.Duration { return time.Duration(patientCalls-calls.Add(1)) * time.Hour },
	})
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()
	if _, err := pool.Current(t.Context()); err != nil || calls.Load() < patientCalls {
		t.Errorf("Current() = %v after %d calls of Patience, want a connection after %d", err, calls.Load(), patientCalls)
	}
}

func TestNamed(t *testing.T) {
	forEachFault(t, func(t *testing.T, m *fakemanager.Manager, fail func(*fakemanager.Server)) {
		pool, first := connect(t, m)
		other := m.Servers[(slices.Index(m.Addresses(), first.Address)+2)%3]
		wait.Until(t, "the pool connects to the named server", func() bool {
			conn := pool.Named(t.Context(), other.Name)
			return conn != nil && conn.Server == other.Name
		})
		if current, err := pool.Current(t.Context()); current != first {
			t.Errorf("Current() = %v, %v after Named, want %v", current, err, first)
		}
		if conn := pool.Named(t.Context(), "unknown"); conn != nil {
			t.Errorf("Named() of an unknown server = %v, want nil", conn)
		}
		fail(other)
		wait.Until(t, "the pool avoids the failed server", func() bool { return pool.Named(t.Context(), other.Name) == nil })
	})
}
