//go:build linux

package listener

import (
	"context"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"trivet/cluster/auth/roles"
	"trivet/internal/auth/pki"
	"trivet/internal/retry"
	"trivet/internal/rpc/serverpool"
)

// memberHealth is the health service for authenticated callers, which learn the
// membership from its responses.
type memberHealth struct {
	*health.Server
	members func() (servers []string, avoid bool)
	access  func() metadata.MD
	// latest is shared by the streams of heartbeats.
	latest atomic.Pointer[healthState]
}

// maxStateAge is how long heartbeats share a healthState.
const maxStateAge = 100 * time.Millisecond

// A healthState is the result of a health check.
type healthState struct {
	header metadata.MD
	status healthpb.HealthCheckResponse_ServingStatus
	taken  time.Time
}

// readState reports a server that was removed or cannot do its work as not serving, so that
// callers move to another server.
func (h *memberHealth) readState() *healthState {
	s := &healthState{status: healthpb.HealthCheckResponse_SERVING, taken: time.Now()}
	servers, avoid := h.members()
	if avoid {
		s.status = healthpb.HealthCheckResponse_NOT_SERVING
	}
	s.header = metadata.Join(h.access(), metadata.MD{serverpool.MembersKey: servers})
	h.latest.Store(s)
	return s
}

// hasChanged reports whether s, which came from readState, is out of date.
func (h *memberHealth) hasChanged(s *healthState) bool {
	latest := h.latest.Load()
	if time.Since(latest.taken) > maxStateAge {
		latest = h.readState()
	}
	return latest.status != s.status || !maps.EqualFunc(latest.header, s.header, slices.Equal)
}

// Check implements [healthpb.HealthServer].
func (h *memberHealth) Check(ctx context.Context, req *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	s := h.readState()
	if err := grpc.SetHeader(ctx, s.header); err != nil {
		return nil, err
	}
	if s.status != healthpb.HealthCheckResponse_SERVING {
		return &healthpb.HealthCheckResponse{Status: s.status}, nil
	}
	return h.Server.Check(ctx, req)
}

// Watch adds [serverpool.HeartbeatService] to the standard method.
func (h *memberHealth) Watch(req *healthpb.HealthCheckRequest, stream healthpb.Health_WatchServer) error {
	ctx := stream.Context()
	if req.GetService() != serverpool.HeartbeatService || roles.Caller(ctx).Role != pki.RoleNode {
		return h.Server.Watch(req, stream)
	}
	s := h.readState()
	if err := stream.SetHeader(s.header); err != nil {
		return err
	}
	for {
		if err := stream.Send(&healthpb.HealthCheckResponse{Status: s.status}); err != nil {
			return err
		}
		if err := retry.Sleep(ctx, serverpool.HeartbeatInterval); err != nil || h.hasChanged(s) {
			return err
		}
	}
}
