package serverpool

import (
	"context"
	"time"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

// HeartbeatService is a service name for Health/Watch, which servers offer only to nodes. The
// stream has the header of a health check, and repeats its response every HeartbeatInterval.
// It ends when either of them changes.
const (
	HeartbeatService  = "trivet.heartbeat"
	HeartbeatInterval = time.Second
)

// followHeartbeats treats each heartbeat as the response to a health check. It returns when only
// a real check can tell what has happened, and reports whether that is because a heartbeat was missed.
func (c *Conn) followHeartbeats() (missed bool) {
	ctx, cancel := context.WithCancel(c.active)
	defer cancel()
	timeout := 2 * HeartbeatInterval
	watchdog := time.AfterFunc(timeout, cancel)
	defer watchdog.Stop()
	stream, err := healthpb.NewHealthClient(c.cc).Watch(ctx, &healthpb.HealthCheckRequest{Service: HeartbeatService})
	if err != nil {
		return ctx.Err() != nil
	}
	header, _ := stream.Header() // Recv returns the error
	for {
		resp, err := stream.Recv()
		if err != nil || resp.GetStatus() == healthpb.HealthCheckResponse_SERVICE_UNKNOWN {
			return ctx.Err() != nil
		}
		watchdog.Reset(timeout)
		// Neither a long path nor an upload widens the gaps between heartbeats.
		c.rtt, c.delivered = c.rtt/2, c.socket.written.Load()
		if c.applyHealth(ctx, resp, header) != nil {
			return false
		}
	}
}
