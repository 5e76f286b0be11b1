package serverpool

import (
	"context"
	"math/rand/v2"
	"strings"
	"time"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"trivet/internal/timing/pace"
)

// HeartbeatService is a service name for Health/Watch. For a node, the stream has the header of a
// health check, and repeats its response at the interval that the header gives. It ends within twice
// pace.MinHeartbeat when either of them changes, or later if only the interval does. For a client,
// it only repeats the status, several times a second.
const (
	HeartbeatService = "trivet.heartbeat"
	// HeartbeatKey is the response header of health checks that holds the interval, as a Go duration.
	HeartbeatKey = "trivet-heartbeat"
)

// HeartbeatInterval returns the interval that the servers last gave.
func (p *Pool) HeartbeatInterval() time.Duration { return pace.MinHeartbeat + p.getSlowdown() }

// MaxRefusalBackoff is the longest that a node waits after an error with [ReasonFull], before jitter.
const MaxRefusalBackoff = time.Minute

// ReconnectDelay returns a random time to wait before a connection that was lost is replaced, so that the
// nodes of a large cluster do not all arrive at once. It is zero while heartbeats come at pace.MinHeartbeat.
func (p *Pool) ReconnectDelay() time.Duration {
	return time.Duration(rand.Float64() * reconnectSpread * float64(p.getSlowdown()))
}

func (p *Pool) getSlowdown() time.Duration { return time.Duration(p.slowdown.Load()) }

// Slowdown returns by how much the heartbeat interval exceeds that of a small cluster.
func (c *Conn) Slowdown() time.Duration { return c.pool.getSlowdown() }

// UntilSlot returns how long to delay a periodic message, so that it arrives while the server is awake for a
// batch of heartbeats. That is at most [pace.Slot], and zero in a small cluster.
func (c *Conn) UntilSlot() time.Duration {
	last := c.heartbeat.Load()
	if last == nil || c.Slowdown() == 0 {
		return 0
	}
	return pace.Slot - time.Since(*last)%pace.Slot
}

// checkInterval returns the time between the pool's checks of its own state.
func (p *Pool) checkInterval() time.Duration { return p.cfg.PingAfter + p.getSlowdown() }

// reconnectSpread is the longest ReconnectDelay as a multiple of Pool.slowdown. Servers add a second to the
// interval for each 512 nodes, so that makes about 500 handshakes a second.
const reconnectSpread = 3

// learnInterval applies the header of a health check.
func (p *Pool) learnInterval(header metadata.MD) {
	interval, err := time.ParseDuration(strings.Join(header.Get(HeartbeatKey), ""))
	if err == nil && p.cfg.Heartbeats {
		p.slowdown.Store(int64(max(interval-pace.MinHeartbeat, 0)))
	}
}

// followHeartbeats treats each heartbeat as the response to a health check. It returns when only
// a real check can tell what has happened, and reports whether that is because a heartbeat was missed.
func (c *Conn) followHeartbeats() (missed bool) {
	ctx, cancel := context.WithCancel(c.active)
	defer cancel()
	timeout := 2 * pace.MinHeartbeat
	watchdog := time.AfterFunc(timeout, cancel)
	defer watchdog.Stop()
	stream, err := healthpb.NewHealthClient(c.cc).Watch(ctx, &healthpb.HealthCheckRequest{Service: HeartbeatService})
	if err != nil {
		return ctx.Err() != nil
	}
	header, _ := stream.Header() // Recv returns the error
	for first := true; ; first = false {
		resp, err := stream.Recv()
		if err != nil || resp.GetStatus() == healthpb.HealthCheckResponse_SERVICE_UNKNOWN {
			return ctx.Err() != nil
		}
		if !first { // that one is a reply
			c.heartbeat.Store(new(time.Now()))
		}
		watchdog.Reset(timeout) // applyHealth may make a call
		// Neither a long path nor an upload widens the gaps between heartbeats.
		c.rtt, c.delivered = c.rtt/2, c.socket.written.Load()
		if c.applyHealth(ctx, resp, header) != nil {
			return false
		}
		watchdog.Reset(timeout + c.pool.getSlowdown())
	}
}

// listenDuringUpload has the server send heartbeats until ctx is done. It is otherwise silent while it
// receives an upload, and a dead server could not be told from a slow link.
func (c *Conn) listenDuringUpload(ctx context.Context) {
	stream, err := healthpb.NewHealthClient(c.cc).Watch(ctx, &healthpb.HealthCheckRequest{Service: HeartbeatService})
	if err != nil {
		return // the upload fails likewise
	}
	if first, err := stream.Recv(); err != nil || first.GetStatus() == healthpb.HealthCheckResponse_SERVICE_UNKNOWN {
		return
	}
	c.listeners.Add(1)
	go func() {
		defer c.listeners.Add(-1)
		for err == nil {
			_, err = stream.Recv()
		}
	}()
}
