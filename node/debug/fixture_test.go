//go:build linux

package debug_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/internal/actor"
	"trivet/node/debug"
	"trivet/node/debug/ftrace"
	"trivet/node/debug/logtree"
	"trivet/proto/metropolis/debugsvc"
	"trivet/test/kit/peersim"
	"trivet/test/kit/wait"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// tracerFunc returns a debug.Tracer whose recordings call f.
func tracerFunc(f func(ctx context.Context, r ftrace.Request, emit func(string) error) error) debug.Tracer {
	return func(r ftrace.Request) (debug.Recording, error) {
		return streamFunc(func(ctx context.Context, emit func(string) error) error { return f(ctx, r, emit) }), nil
	}
}

// streamFunc is a debug.Recording with nothing to restore.
type streamFunc func(ctx context.Context, emit func(string) error) error

func (f streamFunc) Stream(ctx context.Context, emit func(string) error) error { return f(ctx, emit) }
func (streamFunc) Close() error                                                { return nil }

// loaderFunc adapts a function to debug.ImageLoader.
type loaderFunc func(ctx context.Context, r io.Reader, name string) ([]string, error)

func (f loaderFunc) Load(ctx context.Context, r io.Reader, name string) ([]string, error) {
	return f(ctx, r, name)
}

// fixture is a service with its log tree and audit log.
type fixture struct {
	t       *testing.T
	service *debug.Service
	actors  *actor.System
	logs    *logtree.Tree
	audit   string
}

// newFixture creates a service. If configure is not nil, it may modify the
// configuration.
func newFixture(t *testing.T, configure func(*debug.Config)) *fixture {
	t.Helper()
	f := &fixture{t: t, logs: logtree.New(logtree.Config{PerDN: 5000}), audit: filepath.Join(t.TempDir(), "audit.jsonl")}
	log := debug.NewCallLog(f.audit, debug.DefaultCallLogBytes, slog.New(slog.DiscardHandler))
	t.Cleanup(func() { log.Close() })
	f.actors = actor.NewSystem(actor.Options{})
	cfg := debug.Config{
		Logs: f.logs, Audit: log, Logger: slog.New(slog.NewTextHandler(t.Output(), nil)),
		Metrics: debug.NewMetrics(prometheus.NewRegistry(), f.logs), Actors: f.actors,
	}
	if configure != nil {
		configure(&cfg)
	}
	var err error
	f.service, err = debug.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

// serve serves ln until the test ends.
func (f *fixture) serve(ln net.Listener, serve func(context.Context, net.Listener) error) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- serve(ctx, ln) }()
	f.t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			f.t.Errorf("serve: %v", err)
		}
	})
}

// dial serves loopback and connects to it without a certificate.
func (f *fixture) dial(opts ...grpc.DialOption) *grpc.ClientConn {
	f.t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		f.t.Fatal(err)
	}
	f.serve(ln, f.service.ServeLocal)
	conn, err := grpc.NewClient("passthrough:///"+ln.Addr().String(),
		append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()), peersim.DecodeLikeDbg())...)
	if err != nil {
		f.t.Fatal(err)
	}
	f.t.Cleanup(func() { conn.Close() })
	return conn
}

func (f *fixture) client() debugsvc.NodeDebugServiceClient {
	f.t.Helper()
	return debugsvc.NewNodeDebugServiceClient(f.dial())
}

// auditRecords waits for at least n audit records and returns them all.
func (f *fixture) auditRecords(n int) []debug.CallRecord {
	f.t.Helper()
	var raw []byte
	wait.Until(f.t, fmt.Sprintf("%d audit records", n), func() bool {
		raw, _ = os.ReadFile(f.audit) // created by the first call
		return strings.Count(string(raw), "\n") >= n
	})
	var out []debug.CallRecord
	for line := range strings.Lines(string(raw)) {
		var rec debug.CallRecord
		if err := json.Unmarshal([]byte(line), &rec); err != nil {
			f.t.Fatal(err)
		}
		out = append(out, rec)
	}
	return out
}
