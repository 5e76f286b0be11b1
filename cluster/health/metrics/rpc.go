//go:build linux

package metrics

import (
	"context"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"google.golang.org/grpc"

	"trivet/internal/errs"
)

// RPC is a gRPC interceptor that counts and times RPCs. Its label values are
// bounded because only registered methods reach an interceptor.
type RPC struct {
	handled *prometheus.CounterVec
	seconds *prometheus.HistogramVec
	open    *prometheus.GaugeVec
}

// NewRPC returns an RPC whose metrics are registered with reg.
func NewRPC(reg prometheus.Registerer) *RPC {
	factory := promauto.With(reg)
	return &RPC{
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
func (m *RPC) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	service, method := splitMethod(info.FullMethod)
	start := time.Now()
	resp, err := next(ctx, req)
	m.seconds.WithLabelValues(service, method).Observe(time.Since(start).Seconds())
	m.handled.WithLabelValues(service, method, errs.Code(err).String()).Inc()
	return resp, err
}

// Stream is a grpc.StreamServerInterceptor.
func (m *RPC) Stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	service, method := splitMethod(info.FullMethod)
	open := m.open.WithLabelValues(service, method)
	open.Inc()
	defer open.Dec()
	err := next(srv, ss)
	m.handled.WithLabelValues(service, method, errs.Code(err).String()).Inc()
	return err
}

// splitMethod splits "/package.Service/Method".
func splitMethod(full string) (service, method string) {
	service, method, _ = strings.Cut(strings.TrimPrefix(full, "/"), "/")
	return service, method
}
