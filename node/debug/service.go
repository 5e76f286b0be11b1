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
	"trivet/node/debug/audit"
	"trivet/node/debug/kubeconfig"
	"trivet/node/debug/logtree"
	"trivet/proto/metropolis/debugsvc"
)

const (
	// maxCalls is how many calls may run at once, over all listeners.
	maxCalls = 64
	// maxConnections is how many connections a listener without certificates has.
	maxConnections = 64
	// maxMessage bounds a message of a caller; parts of images are 64 KiB.
	maxMessage = 8 << 20
	// pingIdle and pingTimeout find callers that are gone without a word.
	pingIdle    = 20 * time.Second
	pingTimeout = 10 * time.Second
	// minPing is how often a caller may ask whether the node is there.
	minPing = 5 * time.Second
)

// Config is what a Service works with.
type Config struct {
	// Logs is what GetLogs reads.
	Logs *logtree.Tree
	// Tracer, Images and Kubeconfig do the other calls; without one, its call is
	// refused as unavailable.
	Tracer     Tracer
	Images     ImageLoader
	Kubeconfig *kubeconfig.Issuer
	// Audit records the calls.
	Audit *audit.Log
	// Logger gets a line for each call, too.
	Logger *slog.Logger
	// Metrics counts.
	Metrics *Metrics
	// Actors is the parent of the trace and image load actors.
	Actors actor.Parent
	// AllowOperators is [Settings.AllowOperators].
	AllowOperators bool
}

// Service is the debug service of a node. Make one with New.
type Service struct {
	debugsvc.UnimplementedNodeDebugServiceServer
	cfg   Config
	calls chan struct{} // holds a token for each call that runs

	traces, imageLoads jobRunner
}

// New makes a service that nobody can reach yet.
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

// Serve serves a listener, which it closes, until ctx ends; calls are cut off then.
// Its connections are of TLS, with the handshake done or to come; others are
// refused.
func (s *Service) Serve(ctx context.Context, ln net.Listener) error {
	return s.serve(ctx, ln, certified{})
}

// ServeLocal is Serve for connections without TLS, which must come from this
// machine. Whoever can make one may do everything.
func (s *Service) ServeLocal(ctx context.Context, ln net.Listener) error {
	return s.serve(ctx, netutil.LimitListener(ln, maxConnections), insecure.NewCredentials())
}

func (s *Service) serve(ctx context.Context, ln net.Listener, creds credentials.TransportCredentials) error {
	server := grpc.NewServer(
		grpc.Creds(creds),
		grpc.MaxRecvMsgSize(maxMessage),
		grpc.MaxConcurrentStreams(maxCalls),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: minPing, PermitWithoutStream: true}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: pingIdle, Timeout: pingTimeout}),
		grpc.WaitForHandlers(true),
		grpc.StreamInterceptor(authorizeReflection),
	)
	debugsvc.RegisterNodeDebugServiceServer(server, s)
	reflection.Register(server)
	ended := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		defer close(ended)
		server.Stop()
	})
	err := server.Serve(ln)
	if stop() {
		server.Stop()
	} else {
		<-ended
	}
	if ctx.Err() != nil || errors.Is(err, grpc.ErrServerStopped) {
		return nil
	}
	return fmt.Errorf("serve the debug service at %s: %w", ln.Addr(), err)
}

// Metrics are those of a service.
type Metrics struct {
	calls  *prometheus.CounterVec
	open   prometheus.Gauge
	missed *prometheus.CounterVec
}

// Where log entries were missed, as the metric has it.
const (
	missedPipe   = "pipe"
	missedReader = "reader"
)

// NewMetrics makes the metrics of a service and of its log tree.
func NewMetrics(reg prometheus.Registerer, logs *logtree.Tree) *Metrics {
	m := &Metrics{
		calls: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_node_debug_calls_total", Help: "Calls of the debug service that have ended, by method and code.",
		}, []string{"method", "code"}),
		open: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "trivet_node_debug_calls_open", Help: "Calls of the debug service that run now.",
		}),
		missed: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_node_debug_log_missed_total", Help: "Log entries that somebody who should have got them did not, by who.",
		}, []string{"by"}),
	}
	m.missed.WithLabelValues(missedPipe)
	m.missed.WithLabelValues(missedReader)
	gauge := func(name, help string, value func(logtree.Stats) float64) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "trivet_node_debug_log_" + name, Help: help},
			func() float64 { return value(logs.Stats()) })
	}
	reg.MustRegister(m.calls, m.open, m.missed,
		gauge("entries", "Log entries that are kept.", func(s logtree.Stats) float64 { return float64(s.Entries) }),
		gauge("bytes", "Memory that the log entries take, in bytes.", func(s logtree.Stats) float64 { return float64(s.Bytes) }),
		prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "trivet_node_debug_log_dropped_total", Help: "Log entries that have made room for newer ones.",
		}, func() float64 { return float64(logs.Stats().Dropped) }))
	return m
}

// MissedInPipe counts log entries that found no room on their way to the tree.
func (m *Metrics) MissedInPipe(n uint64) { m.missed.WithLabelValues(missedPipe).Add(float64(n)) }
