//go:build linux

package listener

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/reflection"

	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/encoded"
	"trivet/cluster/portmux"
	"trivet/internal/auth/pki"
	"trivet/internal/limit"
	"trivet/internal/rpc/recovery"
	"trivet/internal/runtime/gostack"
	"trivet/proto/telepresence/managersvc"
	"trivet/tunnel/upstream"
)

// Limits of the main and upstream ports.
const (
	maxMessageBytes = 4 << 20
	maxStreams      = 10_000
	minPingInterval = 500 * time.Millisecond
	pingIdle        = 10 * time.Second
	pingTimeout     = 5 * time.Second
	// upstreamMaxIdle closes connections without RPCs, which upstream Tricorder agents leak.
	upstreamMaxIdle = time.Minute
)

// Limits of enrollment connections, which may be anonymous. A request is a few KiB
// and takes at most as long as a write waits for a leader.
const (
	enrollMaxMessageBytes = 64 << 10
	enrollMaxStreams      = 4
	enrollMaxIdle         = 5 * time.Second
	enrollMaxAge          = 20 * time.Second
	enrollGrace           = 10 * time.Second
)

const adminShutdownTimeout = 2 * time.Second

// An Interceptor intercepts both unary and streaming RPCs.
type Interceptor interface {
	Unary(context.Context, any, *grpc.UnaryServerInfo, grpc.UnaryHandler) (any, error)
	Stream(any, grpc.ServerStream, *grpc.StreamServerInfo, grpc.StreamHandler) error
}

// A precondition is an [Interceptor] that ends a call before its handler if it returns an error.
type precondition func(ctx context.Context, method string) error

func (check precondition) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if err := check(ctx, info.FullMethod); err != nil {
		return nil, err
	}
	return next(ctx, req)
}

func (check precondition) Stream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if err := check(stream.Context(), info.FullMethod); err != nil {
		return err
	}
	return next(srv, stream)
}

// Handlers defines the services of each port.
type Handlers struct {
	// Main, Upstream and Enroll register the services of each endpoint. They may be
	// called more than once.
	Main, Upstream, Enroll func(grpc.ServiceRegistrar)

	// Metrics runs first, so that it counts rejected RPCs too.
	Metrics Interceptor
	// Guard authorizes RPCs on the main port, and UpstreamGuard on the upstream port.
	Guard         *roles.Guard
	UpstreamGuard Interceptor
	// Access applies the server's lease, namespace grants and RBAC on all ports.
	Access Interceptor
	Gate   Gate
	// AdmitUser, if set, is like a function of Gate for the calls of users.
	AdmitUser func(pki.ID) error
	// AdmitCall, if set, may refuse any call, even one that bypasses Gate.
	AdmitCall func(ctx context.Context, method string) error
	// RefuseCopy returns an error for the calls of a node whose name is in use. It applies to the main port.
	RefuseCopy func(ctx context.Context, method string) error
	// Revision returns the revision of the local state.
	Revision func() uint64
	// Members returns the servers as ID@HOST:PORT, and whether callers should avoid this one.
	Members func() (servers []string, avoid bool)
	// Nodes returns the number of registered nodes.
	Nodes func() int
	// AccessHeaders returns further response headers for health checks.
	AccessHeaders func() metadata.MD

	// Ready and Gatherer back /readyz and /metrics on the admin port.
	Ready    func() error
	Gatherer prometheus.Gatherer

	// These are set by Register.
	admission *admission
	health    *healthSource
}

// streamWorkers goroutines are reused for handlers, which saves growing a stack for
// each RPC. When all are busy, gRPC starts a new goroutine.
const streamWorkers = 64

func (h Handlers) newMainServer(extra ...grpc.ServerOption) *grpc.Server {
	unique := precondition(h.RefuseCopy)
	g := h.newAPIServer(portmux.Credentials(), h.Guard, append(extra,
		grpc.ReadBufferSize(0), // TLS has one, and a second would be a quarter of what a node costs
		recovery.InTapHandle(h.admission.newTap(h.Guard)),
		grpc.ChainUnaryInterceptor(unique.Unary), grpc.ChainStreamInterceptor(unique.Stream))...)
	h.Main(g)
	healthpb.RegisterHealthServer(g, &memberHealth{healthSource: h.health, services: g.GetServiceInfo()})
	// Only this endpoint offers reflection, as the other endpoints accept anonymous callers.
	reflection.Register(g)
	return g
}

func (h Handlers) newUpstreamServer(port *limit.Port, tricorder grpc.StreamServerInterceptor) *grpc.Server {
	g := h.newAPIServer(insecure.NewCredentials(), streamsThrough{h.UpstreamGuard, tricorder},
		append(protectCallers(port),
			grpc.KeepaliveParams(keepalive.ServerParameters{Time: pingIdle, Timeout: pingTimeout, MaxConnectionIdle: upstreamMaxIdle}))...)
	h.Upstream(g)
	healthpb.RegisterHealthServer(g, health.NewServer())
	return g
}

// streamsThrough passes the streams that an Interceptor admits through another interceptor.
type streamsThrough struct {
	Interceptor
	inner grpc.StreamServerInterceptor
}

func (s streamsThrough) Stream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	return s.Interceptor.Stream(srv, stream, info, func(srv any, stream grpc.ServerStream) error {
		return s.inner(srv, stream, info, next)
	})
}

func (h Handlers) newAPIServer(creds credentials.TransportCredentials, guard Interceptor, extra ...grpc.ServerOption) *grpc.Server {
	gate, admit := precondition(h.checkGate), precondition(h.admission.admitCall)
	options := append(limit.ServerOptions(maxMessageBytes, maxStreams),
		recovery.Creds(creds),
		grpc.ChainUnaryInterceptor(h.Metrics.Unary, h.setRevisionHeader, guard.Unary, gate.Unary, admit.Unary, h.Access.Unary),
		grpc.ChainStreamInterceptor(growTunnelStack, h.Metrics.Stream, guard.Stream, gate.Stream, admit.Stream, h.Access.Stream),
		// Tunnel frames and shared watch snapshots bypass protobuf encoding.
		recovery.ForceServerCodecV2(encoded.Codec{CodecV2: upstream.Codec{}}),
		grpc.NumStreamWorkers(streamWorkers),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: minPingInterval, PermitWithoutStream: true}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: pingIdle, Timeout: pingTimeout}),
		grpc.WaitForHandlers(true),
	)
	return recovery.NewServer(slices.Concat(options, upstream.ServerOptions(), extra)...)
}

// growTunnelStack saves copying a deep stack for each tunnel, whose handler usually starts on a new goroutine.
func growTunnelStack(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if info.FullMethod == managersvc.Manager_Tunnel_FullMethodName {
		gostack.Grow16K()
	}
	return next(srv, stream)
}

// setRevisionHeader reports the revision that a response reflects, so the caller
// can require at least that revision from another server.
func (h Handlers) setRevisionHeader(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	resp, err := next(ctx, req)
	// SetHeader fails only if the RPC has already ended.
	_ = grpc.SetHeader(ctx, metadata.Pairs(engine.MetaRevision, strconv.FormatUint(h.Revision(), 10)))
	return resp, err
}

func (h Handlers) newEnrollServer() *grpc.Server {
	g := recovery.NewServer(append(limit.ServerOptions(enrollMaxMessageBytes, enrollMaxStreams),
		recovery.Creds(portmux.CredentialsFor(pki.ALPNEnroll)),
		grpc.ChainUnaryInterceptor(h.Metrics.Unary, h.Guard.Unary, h.Access.Unary),
		grpc.ChainStreamInterceptor(h.Metrics.Stream, h.Guard.Stream),
		grpc.KeepaliveParams(keepalive.ServerParameters{
			MaxConnectionIdle: enrollMaxIdle, MaxConnectionAge: enrollMaxAge, MaxConnectionAgeGrace: enrollGrace,
		}),
	)...)
	h.Enroll(g)
	return g
}

func (h Handlers) newAdminServer() *http.Server {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		if err := h.Ready(); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		fmt.Fprintln(w, "ok")
	})
	mux.Handle("GET /metrics", promhttp.HandlerFor(h.Gatherer, promhttp.HandlerOpts{}))
	return limit.NewAdminServer(mux)
}

func shutdownHTTP(srv *http.Server) error {
	ctx, cancel := context.WithTimeout(context.Background(), adminShutdownTimeout)
	defer cancel()
	if err := srv.Shutdown(ctx); !errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	return srv.Close()
}
