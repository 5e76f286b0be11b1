package serverpool

import (
	"cmp"
	"context"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/timing/tick"
)

// drainTimeout bounds how long a retired connection stays open for its
// remaining streams. Servers drain for 25 s.
const drainTimeout = 30 * time.Second

const (
	// minUploadRate is the slowest supported link in bytes per second.
	minUploadRate = 16 << 10
	// maxNetworkDelay caps the time that is added to Config.PingTimeout.
	maxNetworkDelay = time.Minute
	// maxHeartbeatDelay is how long an upload can hold up the server's heartbeats, by delaying TCP's acknowledgments.
	maxHeartbeatDelay = 5 * time.Second
)

// supervise monitors c until it fails or ctx is done, then retires and closes it.
func (c *Conn) supervise(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	defer c.close()
	defer context.AfterFunc(ctx, func() { c.retire(ErrClosed) })()
	wg.Go(func() { c.retire(c.waitDisconnect()) })
	wg.Go(func() { c.pool.keepAuthenticated(c.active, c.cc, func() *handshake { return c.handshake }) })
	if c.detectHang() {
		c.pool.hangs.Add(1)
		c.server.markDown()
		c.retire(errs.Errorf(codes.Unavailable, "server %s has not responded for %s", c, c.socket.idleTime().Round(100*time.Millisecond)))
		c.server.closeData()
		return
	}
	select {
	case <-c.socket.closed:
	case <-time.After(drainTimeout):
	case <-ctx.Done():
	}
}

// waitDisconnect waits until the connection ends or the server sends a GOAWAY,
// and returns an error that describes which.
func (c *Conn) waitDisconnect() error {
	// gRPC admits RPCs just before it publishes Ready, so Connecting is normal here.
	for state := c.cc.GetState(); state == connectivity.Connecting || state == connectivity.Ready; state = c.cc.GetState() {
		if !c.cc.WaitForStateChange(c.active, state) {
			return c.Cause()
		}
	}
	if c.broken() {
		return c.lostError(cmp.Or(c.socket.readError(), net.ErrClosed))
	}
	return errs.Errorf(codes.Unavailable, "server %s is shutting down", c)
}

// detectHang pings the server even on a busy connection, to learn of revocations. It returns
// true if the server stops responding, and false once c is retired.
func (c *Conn) detectHang() bool {
	cfg := &c.pool.cfg
	due := tick.After(cfg.PingAfter)
	missedHeartbeat := false
	for {
		select {
		case <-c.Retired():
			return false
		case <-due:
			due = tick.After(cfg.PingAfter)
		}
		// Giving up on a server that is only busy would add the handshakes of all its nodes to its load.
		timeout := cfg.PingTimeout + c.pool.getSlowdown()
		if missedHeartbeat {
			timeout -= cfg.PingTimeout / 2 // that much has passed since it was due
			missedHeartbeat = false
		}
		ctx, cancel := context.WithTimeout(c.active, timeout+c.networkDelay())
		err := c.ping(ctx)
		cancel()
		switch {
		case errs.Code(err) == codes.DeadlineExceeded:
			// If other data is arriving, the response is only queued behind it. And the
			// network's delay has grown if an upload got ahead of the ping.
			if c.socket.idleTime() >= timeout+c.networkDelay() {
				return true
			}
		case errs.Reason(err) == pki.ReasonRevoked, errs.Reason(err) == pki.ReasonExpired:
			c.retire(c.lostError(err))
			c.close()
			c.server.closeData()
		case err != nil:
			c.retire(err)
		case cfg.Heartbeats:
			missedHeartbeat = c.followHeartbeats()
		}
	}
}

// networkDelay returns how long a slow link may take to deliver a ping and the data that
// precedes it. A server sends nothing but heartbeats while it receives an upload.
func (c *Conn) networkDelay() time.Duration {
	upload := time.Duration(c.socket.written.Load()-c.delivered) * (time.Second / minUploadRate)
	if c.listeners.Load() > 0 {
		upload = min(upload, maxHeartbeatDelay)
	}
	return min(4*c.rtt+upload, maxNetworkDelay)
}

// RTT returns the recent round-trip time to a server, or 0 before the first connection.
func (p *Pool) RTT() time.Duration { return time.Duration(p.rtt.Load()) }

// ping sends a health check and updates c.serving. A server that rejects the
// check or does not implement it counts as healthy.
func (c *Conn) ping(ctx context.Context) error {
	start, written := time.Now(), c.socket.written.Load()
	var header metadata.MD
	resp, err := healthpb.NewHealthClient(c.cc).Check(ctx, new(healthpb.HealthCheckRequest), grpc.Header(&header))
	switch errs.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
		return c.translateError(ctx, err)
	}
	c.rtt, c.delivered = max(time.Since(start), c.rtt/2), written
	c.pool.rtt.Store(int64(c.rtt))
	return c.applyHealth(ctx, resp, header)
}

// applyHealth records the server's report about itself and about the cluster.
func (c *Conn) applyHealth(ctx context.Context, resp *healthpb.HealthCheckResponse, header metadata.MD) error {
	c.serving.Store(resp.GetStatus() != healthpb.HealthCheckResponse_NOT_SERVING)
	if err := c.syncAccess(ctx, header); err != nil {
		return err
	}
	c.pool.learn(c, header.Get(MembersKey))
	c.pool.learnInterval(header)
	return nil
}
