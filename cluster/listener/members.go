//go:build linux

package listener

import (
	"context"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"trivet/cluster/auth/roles"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/rpc/serverpool"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
)

// memberHealth is the health service for authenticated callers, which learn the
// membership from its responses.
type memberHealth struct {
	healthpb.UnimplementedHealthServer
	// services holds the server's services by name. They all share its status.
	services map[string]grpc.ServiceInfo
	members  func() (servers []string, avoid bool)
	nodes    func() int
	access   func() metadata.MD
	// latest is shared by all streams.
	latest atomic.Pointer[healthState]
}

const (
	// maxStateAge is how long streams share a healthState.
	maxStateAge = 100 * time.Millisecond
	// watchInterval is how often a watch looks for a new status.
	watchInterval = 250 * time.Millisecond
)

// A healthState is the result of a health check.
type healthState struct {
	header metadata.MD
	status healthpb.HealthCheckResponse_ServingStatus
	taken  time.Time
	// interval is the time between heartbeats.
	interval time.Duration
}

// readState reports a server that was removed or cannot do its work as not serving, so that
// callers move to another server.
func (h *memberHealth) readState() *healthState {
	s := &healthState{status: healthpb.HealthCheckResponse_SERVING, taken: time.Now()}
	s.interval = serverpool.HeartbeatIntervalFor(h.nodes())
	servers, avoid := h.members()
	if avoid {
		s.status = healthpb.HealthCheckResponse_NOT_SERVING
	}
	s.header = metadata.Join(h.access(), metadata.MD{
		serverpool.MembersKey:   servers,
		serverpool.HeartbeatKey: {s.interval.String()},
	})
	h.latest.Store(s)
	return s
}

// recentState is readState, but may return a result that is up to maxStateAge old.
func (h *memberHealth) recentState() *healthState {
	if s := h.latest.Load(); s != nil && time.Since(s.taken) <= maxStateAge {
		return s
	}
	return h.readState()
}

// hasChanged reports whether s, which came from readState, is out of date.
func (h *memberHealth) hasChanged(s *healthState) bool {
	latest := h.recentState()
	return latest.status != s.status || !maps.EqualFunc(latest.header, s.header, slices.Equal)
}

// isKnown reports whether service names one of the services or, if it is empty, the server.
func (h *memberHealth) isKnown(service string) bool {
	_, ok := h.services[service]
	return ok || service == ""
}

// Check implements [healthpb.HealthServer].
func (h *memberHealth) Check(ctx context.Context, req *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	if !h.isKnown(req.GetService()) {
		return nil, errs.Errorf(codes.NotFound, "unknown service %q", req.GetService())
	}
	s := h.readState()
	return &healthpb.HealthCheckResponse{Status: s.status}, grpc.SetHeader(ctx, s.header)
}

// Watch implements [healthpb.HealthServer], and adds [serverpool.HeartbeatService] for nodes.
func (h *memberHealth) Watch(req *healthpb.HealthCheckRequest, stream healthpb.Health_WatchServer) error {
	ctx := stream.Context()
	if req.GetService() == serverpool.HeartbeatService && roles.Caller(ctx).Role == pki.RoleNode {
		return h.sendHeartbeats(stream)
	}
	for sent := healthpb.HealthCheckResponse_UNKNOWN; ; {
		status := healthpb.HealthCheckResponse_SERVICE_UNKNOWN
		if h.isKnown(req.GetService()) {
			status = h.recentState().status
		}
		if status != sent {
			if err := stream.Send(&healthpb.HealthCheckResponse{Status: status}); err != nil {
				return err
			}
			sent = status
		}
		if err := tick.Wait(ctx, watchInterval); err != nil {
			return err
		}
	}
}

// sendHeartbeats repeats the status until it or the headers change.
func (h *memberHealth) sendHeartbeats(stream healthpb.Health_WatchServer) error {
	ctx := stream.Context()
	s := h.readState()
	if err := stream.SetHeader(s.header); err != nil {
		return err
	}
	for {
		if err := stream.Send(&healthpb.HealthCheckResponse{Status: s.status}); err != nil {
			return err
		}
		for left := s.interval; left > 0; left -= serverpool.HeartbeatInterval {
			if err := retry.Sleep(ctx, min(left, serverpool.HeartbeatInterval)); err != nil || h.hasChanged(s) {
				return err
			}
		}
	}
}
