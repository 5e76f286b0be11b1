package listener

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"trivet/internal/rpc/serverpool"
)

// memberHealth is the health service for authenticated callers, which learn the
// membership from its responses.
type memberHealth struct {
	*health.Server
	members func() (servers []string, avoid bool)
	access  func() metadata.MD
}

// Check reports a server that was removed or cannot do its work as not serving, so that
// callers move to another.
func (h memberHealth) Check(ctx context.Context, req *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	servers, avoid := h.members()
	if err := grpc.SetHeader(ctx, metadata.Join(h.access(), metadata.MD{serverpool.MembersKey: servers})); err != nil {
		return nil, err
	}
	if avoid {
		return &healthpb.HealthCheckResponse{Status: healthpb.HealthCheckResponse_NOT_SERVING}, nil
	}
	return h.Server.Check(ctx, req)
}
