//go:build linux

package cluster

import (
	"context"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// rpcMetrics is a gRPC interceptor that counts and times RPCs. Its label values are
// bounded because only registered methods reach an interceptor.
type rpcMetrics struct {
	handled *prometheus.CounterVec
	seconds *prometheus.HistogramVec
	open    *prometheus.GaugeVec
}

// newRPCMetrics returns an rpcMetrics whose metrics are registered with reg.
func newRPCMetrics(reg prometheus.Registerer) *rpcMetrics {
	factory := promauto.With(reg)
	return &rpcMetrics{
		handled: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_grpc_server_handled_total", Help: "Completed RPCs.",
		}, []string{"service", "method", "code"}),
		seconds: factory.NewHistogramVec(prometheus.HistogramOpts{
			Name: "trivet_grpc_server_seconds", Help: "Duration of unary RPCs, including waits for a leader.",
			Buckets: []float64{.0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10},
		}, []string{"service", "method"}),
		open: factory.NewGaugeVec(prometheus.GaugeOpts{
			Name: "trivet_grpc_server_streams", Help: "Open streaming RPCs.",
		}, []string{"service", "method"}),
	}
}

// Unary is a grpc.UnaryServerInterceptor.
func (m *rpcMetrics) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	service, method := splitMethod(info.FullMethod)
	start := time.Now()
	code := codes.Internal // if next panics
	defer func() {
		m.seconds.WithLabelValues(service, method).Observe(time.Since(start).Seconds())
		m.handled.WithLabelValues(service, method, code.String()).Inc()
	}()
	resp, err := next(ctx, req)
	code = errs.Code(err)
	return resp, err
}

// Stream is a grpc.StreamServerInterceptor.
func (m *rpcMetrics) Stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	service, method := splitMethod(info.FullMethod)
	open := m.open.WithLabelValues(service, method)
	open.Inc()
	defer open.Dec()
	code := codes.Internal // if next panics
	defer func() { m.handled.WithLabelValues(service, method, code.String()).Inc() }()
	err := next(srv, ss)
	code = errs.Code(err)
	return err
}

// splitMethod splits "/package.Service/Method".
func splitMethod(full string) (service, method string) {
	service, method, _ = strings.Cut(strings.TrimPrefix(full, "/"), "/")
	return service, method
}
