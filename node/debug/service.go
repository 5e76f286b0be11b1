//go:build linux

package debug

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/net/netutil"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/reflection"

	"trivet/internal/actor"
	"trivet/internal/rpc/recovery"
	"trivet/node/debug/ftrace"
	"trivet/node/debug/logtree"
	"trivet/proto/metropolis/debugsvc"
	"trivet/tunnel/streamrpc"
)

const (
	// maxCalls limits concurrent calls across all listeners.
	maxCalls = 64
	// maxConnections limits connections to an unauthenticated listener.
	maxConnections = 64
	// maxMessage is the maximum request size in bytes, far above an image chunk.
	maxMessage = 8 << 20
	// pingIdle and pingTimeout detect dead connections.
	pingIdle    = 20 * time.Second
	pingTimeout = 10 * time.Second
	// minPing is the minimum interval between client keepalive pings.
	minPing = 5 * time.Second
)

// Config holds the dependencies of a Service.
type Config struct {
	// Logs is the tree that GetLogs serves.
	Logs *logtree.Tree
	// MachineLogs tell which parts of Logs the node lacks.
	MachineLogs []*MachineLog
	// Threads finds the threads to which a trace is restricted.
	Threads func(TraceScope) (ftrace.Threads, error)
	// WorkloadsOnly restricts every trace to the processes of workloads.
	WorkloadsOnly bool
	// Tracer, Images and Kubeconfig are optional. If one is nil, its RPC returns
	// Unavailable.
	Tracer     Tracer
	Images     ImageLoader
	Kubeconfig *KubeconfigIssuer
	// Audit records the calls.
	Audit *CallLog
	// Logger receives one record per call.
	Logger *slog.Logger
	// Metrics is required.
	Metrics *Metrics
	// Actors is the parent of the trace and image load actors.
	Actors actor.Parent
	// AllowOperators is [Settings.AllowOperators].
	AllowOperators bool
}

// Service implements NodeDebugService. It may serve several listeners at once.
type Service struct {
	debugsvc.UnimplementedNodeDebugServiceServer
	cfg   Config
	calls chan struct{} // semaphore for running calls

	traces, imageLoads *jobRunner
}

// New returns a Service and spawns its supervisors under cfg.Actors.
func New(cfg Config) (*Service, error) {
	traces, err := newJobRunner(cfg.Actors, "trace", traceRestart)
	if err != nil {
		return nil, err
	}
	imageLoads, err := newJobRunner(cfg.Actors, "image-load", imageLoadRestart)
	if err != nil {
		return nil, err
	}
	return &Service{cfg: cfg, calls: make(chan struct{}, maxCalls), traces: traces, imageLoads: imageLoads}, nil
}

// Serve serves ln, which must come from [streamrpc.NewListener]. When ctx is done, it
// closes ln, cancels running calls and waits for them.
func (s *Service) Serve(ctx context.Context, ln net.Listener) error {
	return s.serve(ctx, ln, streamrpc.Credentials())
}

// ServeLocal is like Serve but accepts plaintext connections from this machine, and
// allows them every call.
func (s *Service) ServeLocal(ctx context.Context, ln net.Listener) error {
	return s.serve(ctx, netutil.LimitListener(ln, maxConnections), insecure.NewCredentials())
}

func (s *Service) serve(ctx context.Context, ln net.Listener, creds credentials.TransportCredentials) error {
	server := recovery.NewServer(append(streamrpc.Limits(maxCalls, maxMessage),
		recovery.Creds(creds),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: minPing, PermitWithoutStream: true}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: pingIdle, Timeout: pingTimeout}),
		grpc.WaitForHandlers(true),
		grpc.ChainStreamInterceptor(authorizeReflection),
	)...)
	debugsvc.RegisterNodeDebugServiceServer(server, s)
	reflection.Register(server)
	defer server.Stop() // waits for handlers
	stop := context.AfterFunc(ctx, server.Stop)
	defer stop()
	err := server.Serve(ln)
	if ctx.Err() != nil || errors.Is(err, grpc.ErrServerStopped) {
		return nil
	}
	return fmt.Errorf("serve debug service on %s: %w", ln.Addr(), err)
}

// Metrics holds the service's Prometheus metrics.
type Metrics struct {
	calls  *prometheus.CounterVec
	open   prometheus.Gauge
	missed *prometheus.CounterVec
}

// Values of the "by" label on the missed entries counter.
const (
	missedPipe   = "pipe"
	missedReader = "reader"
)

// NewMetrics registers the metrics for a service and its log tree.
func NewMetrics(reg prometheus.Registerer, logs *logtree.Tree) *Metrics {
	m := &Metrics{
		calls: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_node_debug_calls_total", Help: "Completed debug calls, by method and status code.",
		}, []string{"method", "code"}),
		open: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "trivet_node_debug_calls_open", Help: "Debug calls in progress.",
		}),
		missed: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_node_debug_log_missed_total", Help: "Log entries not delivered because of a full pipe or a slow reader.",
		}, []string{"by"}),
	}
	m.missed.WithLabelValues(missedPipe)
	m.missed.WithLabelValues(missedReader)
	reg.MustRegister(m.calls, m.open, m.missed,
		prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "trivet_node_debug_log_dropped_total", Help: "Log entries evicted to make room for newer ones.",
		}, func() float64 { return float64(logs.Stats().Dropped) }))
	return m
}

// countPipeDrops counts entries dropped because a log pipe was full.
func (m *Metrics) countPipeDrops(n uint64) { m.missed.WithLabelValues(missedPipe).Add(float64(n)) }
