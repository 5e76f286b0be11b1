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
	"trivet/node/debug/audit"
	"trivet/node/debug/logtree"
	"trivet/proto/metropolis/debugsvc"
	"trivet/test/wait"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// tracer is a debug.Tracer made of a function.
type tracer func(ctx context.Context, tracer string, functions, graphs []string, opts debug.TraceOptions, emit func(string) error) error

func (f tracer) Trace(ctx context.Context, t string, functions, graphs []string, opts debug.TraceOptions, emit func(string) error) error {
	return f(ctx, t, functions, graphs, opts, emit)
}

// loader is a debug.ImageLoader made of a function.
type loader func(ctx context.Context, r io.Reader, opts debug.LoadOptions) (debug.LoadResult, error)

func (f loader) Load(ctx context.Context, r io.Reader, opts debug.LoadOptions) (debug.LoadResult, error) {
	return f(ctx, r, opts)
}

// rig is a service with its log and its audit.
type rig struct {
	t       *testing.T
	service *debug.Service
	actors  *actor.System
	logs    *logtree.Tree
	audit   string
}

// newRig makes a service; change, if set, has the last word on its configuration.
func newRig(t *testing.T, change func(*debug.Config)) *rig {
	t.Helper()
	r := &rig{t: t, logs: logtree.New(logtree.Config{PerDN: 5000}), audit: filepath.Join(t.TempDir(), "audit.jsonl")}
	log := audit.New(r.audit, audit.DefaultBytes)
	t.Cleanup(func() { log.Close() })
	r.actors = actor.NewSystem(actor.Options{})
	cfg := debug.Config{
		Logs: r.logs, Audit: log, Logger: slog.New(slog.NewTextHandler(t.Output(), nil)),
		Metrics: debug.NewMetrics(prometheus.NewRegistry(), r.logs), Actors: r.actors,
	}
	if change != nil {
		change(&cfg)
	}
	var err error
	if r.service, err = debug.New(cfg); err != nil {
		t.Fatal(err)
	}
	return r
}

// serve has the service serve ln until the test ends.
func (r *rig) serve(ln net.Listener, serve func(context.Context, net.Listener) error) {
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- serve(ctx, ln) }()
	r.t.Cleanup(func() {
		cancel()
		if err := <-ended; err != nil {
			r.t.Errorf("serve: %v", err)
		}
	})
}

// dial serves loopback and connects to it without a certificate.
func (r *rig) dial(opts ...grpc.DialOption) *grpc.ClientConn {
	r.t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		r.t.Fatal(err)
	}
	r.serve(ln, r.service.ServeLocal)
	conn, err := grpc.NewClient("passthrough:///"+ln.Addr().String(),
		append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		r.t.Fatal(err)
	}
	r.t.Cleanup(func() { conn.Close() })
	return conn
}

func (r *rig) client() debugsvc.NodeDebugServiceClient {
	r.t.Helper()
	return debugsvc.NewNodeDebugServiceClient(r.dial())
}

// records waits for so many records of the audit, and returns them.
func (r *rig) records(n int) []audit.Record {
	r.t.Helper()
	var raw []byte
	wait.Until(r.t, fmt.Sprintf("%d audit records", n), func() bool {
		raw, _ = os.ReadFile(r.audit) // created by the first call
		return strings.Count(string(raw), "\n") >= n
	})
	var out []audit.Record
	for line := range strings.Lines(string(raw)) {
		var rec audit.Record
		if err := json.Unmarshal([]byte(line), &rec); err != nil {
			r.t.Fatal(err)
		}
		out = append(out, rec)
	}
	return out
}
