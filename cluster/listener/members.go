//go:build linux

package listener

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"trivet/cluster/auth/roles"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/rpc/serverpool"
	"trivet/internal/timing/pace"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
)

const (
	// maxStateAge is how long streams share a healthState.
	maxStateAge = 100 * time.Millisecond
	// watchInterval is how often a watch looks for a new status.
	watchInterval = 250 * time.Millisecond
	// repaceHeartbeats is after how many heartbeats, on average, a stream ends for a new interval. That is
	// not urgent, and one node more or less must not make all the others call at once.
	repaceHeartbeats = 10
)

// A healthState is the result of a health check.
type healthState struct {
	status healthpb.HealthCheckResponse_ServingStatus
	header metadata.MD // without the interval
	// interval is the time between heartbeats.
	interval time.Duration
	taken    time.Time
	// outdated is closed when a later state has another status or header.
	outdated chan struct{}
}

// fullHeader returns the header of a response.
func (s *healthState) fullHeader() metadata.MD {
	return metadata.Join(s.header, metadata.Pairs(serverpool.HeartbeatKey, s.interval.String()))
}

// A healthSource computes the healthState for all calls. It is safe for concurrent use.
type healthSource struct {
	members func() (servers []string, avoid bool)
	nodes   func() int
	access  func() metadata.MD

	mu     sync.Mutex
	latest *healthState // guarded by mu
}

// read returns a state that was taken at the given time or later. It reports a server that was
// removed or cannot do its work as not serving, so that callers move to another server.
func (h *healthSource) read(since time.Time) *healthState {
	h.mu.Lock()
	defer h.mu.Unlock()
	old := h.latest
	if old != nil && !old.taken.Before(since) {
		return old
	}
	s := &healthState{status: healthpb.HealthCheckResponse_SERVING, taken: time.Now(), outdated: make(chan struct{})}
	servers, avoid := h.members()
	if avoid {
		s.status = healthpb.HealthCheckResponse_NOT_SERVING
	}
	s.header = metadata.Join(h.access(), metadata.MD{serverpool.MembersKey: servers})
	s.interval = pace.For(h.nodes()).Heartbeat
	switch {
	case old == nil:
	case old.status == s.status && maps.EqualFunc(old.header, s.header, slices.Equal):
		s.outdated = old.outdated
	default:
		close(old.outdated)
	}
	h.latest = s
	return s
}

// readRecent returns a state that is at most maxStateAge old.
func (h *healthSource) readRecent() *healthState { return h.read(time.Now().Add(-maxStateAge)) }

// poll finds the changes for the streams that sleep between two heartbeats, until ctx is done.
func (h *healthSource) poll(ctx context.Context) {
	for tick.Wait(ctx, pace.MinHeartbeat) == nil {
		h.readRecent()
	}
}

// memberHealth is the health service for authenticated callers, which learn the
// membership from its responses.
type memberHealth struct {
	healthpb.UnimplementedHealthServer
	*healthSource
	// services holds the server's services by name. They all share its status.
	services map[string]grpc.ServiceInfo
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
	s := h.read(time.Now())
	return &healthpb.HealthCheckResponse{Status: s.status}, grpc.SetHeader(ctx, s.fullHeader())
}

// Watch implements [healthpb.HealthServer], and adds [serverpool.HeartbeatService].
func (h *memberHealth) Watch(req *healthpb.HealthCheckRequest, stream healthpb.Health_WatchServer) error {
	ctx := stream.Context()
	wantsHeartbeats := req.GetService() == serverpool.HeartbeatService
	if wantsHeartbeats && roles.Caller(ctx).Role == pki.RoleNode {
		return h.sendHeartbeats(stream)
	}
	for sent := healthpb.HealthCheckResponse_UNKNOWN; ; {
		status := healthpb.HealthCheckResponse_SERVICE_UNKNOWN
		if wantsHeartbeats || h.isKnown(req.GetService()) {
			status = h.readRecent().status
		}
		if wantsHeartbeats || status != sent {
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

// sendHeartbeats repeats the status until it or the header changes.
func (h *memberHealth) sendHeartbeats(stream healthpb.Health_WatchServer) error {
	ctx := stream.Context()
	s := h.readRecent()
	if err := stream.SetHeader(s.fullHeader()); err != nil {
		return err
	}
	heartbeat := &healthpb.HealthCheckResponse{Status: s.status}
	// Each stream joins one of the interval's batches at random, because many streams can start at once.
	due := time.NewTimer(tick.Until(pace.Slot) + rand.N(s.interval).Truncate(pace.Slot))
	defer due.Stop()
	for {
		if err := stream.Send(heartbeat); err != nil {
			return err
		}
		select {
		case <-due.C:
			due.Reset(tick.Until(pace.Slot) + s.interval - pace.Slot)
		case <-s.outdated:
			// Each stream is followed by two calls, and thousands at once would delay Raft.
			spread := min(s.interval-pace.MinHeartbeat, pace.MinHeartbeat)
			return retry.Sleep(ctx, time.Duration(rand.Float64()*float64(spread)))
		case <-ctx.Done():
			return ctx.Err()
		}
		latest := h.readRecent()
		if latest.outdated != s.outdated || (latest.interval != s.interval && rand.N(repaceHeartbeats) == 0) {
			return nil
		}
	}
}
