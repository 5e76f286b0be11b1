//go:build linux

package forward

import (
	"context"
	"errors"
	"net"
	"os"
	"strings"
	"sync"
	"syscall"
	"time"

	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/internal/runtime/progress"
	"trivet/internal/timing/retry"
	"trivet/node/nodehealth"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/udp"
	"trivet/node/workload"
	"trivet/tunnel"
)

// dnsTimeout is the idle timeout of a DNS flow. Resolvers retry after this long.
const dnsTimeout = 5 * time.Second

// A receiver reads a pod's stolen datagrams and groups them into flows.
type receiver struct {
	pod       *Pod
	forwarder *Forwarder
	dnsPorts  map[uint16]bool
}

// ReceiveLoop is like AcceptLoop for UDP. spec determines which ports serve DNS.
func (f *Forwarder) ReceiveLoop(pod *Pod, spec *workload.Pod) func(context.Context) {
	pod.loops.Add(1)
	return (&receiver{pod: pod, forwarder: f, dnsPorts: dnsPorts(spec)}).run
}

// dnsPorts returns the pod's UDP ports that serve DNS: port 53 and ports named
// "dns" or "dns-*".
func dnsPorts(pod *workload.Pod) map[uint16]bool {
	out := map[uint16]bool{}
	for _, c := range pod.Containers {
		for _, p := range c.Ports {
			if p.Protocol == workload.UDP && (p.Number == 53 || p.Name == "dns" || strings.HasPrefix(p.Name, "dns-")) {
				out[p.Number] = true
			}
		}
	}
	return out
}

// run receives datagrams until ctx is done. It then disarms the pod and closes all
// flows, so that further datagrams reach the port's next owner.
func (r *receiver) run(ctx context.Context) {
	defer r.pod.loops.Done()
	in := r.pod.Backend.Datagrams()
	limits := udp.Limits{
		IsQueryPort: func(port uint16) bool { return r.dnsPorts[port] },
		// Otherwise one caller could keep other callers from reaching the application too.
		OnFull: func() { r.pod.health.NoteLimit(nodehealth.Flows) },
	}
	flows := udp.NewFlows(in, limits, r.forwarder.metrics.datagrams)
	defer flows.Close()
	for ctx.Err() == nil {
		_ = in.SetReadDeadline(nextPoll())
		flow, err := flows.Next()
		switch {
		case flow != nil:
			r.dispatch(flow)
		case err == nil, errors.Is(err, udp.ErrDiscarded), errors.Is(err, os.ErrDeadlineExceeded):
		case errors.Is(err, os.ErrClosed):
			return
		default:
			r.pod.Logger.Warn("datagram receive failed; retrying", "err", err)
			_ = retry.Sleep(ctx, acceptRetryDelay) // the loop checks ctx
		}
	}
	if r.pod.yielded.Load() {
		return
	}
	if err := steal.DisarmAll(r.pod.Backend); err != nil {
		r.pod.Logger.Error("failed to disarm pod", "err", err)
	}
}

// dispatch passes flow to the forwarder.
func (r *receiver) dispatch(flow *udp.Flow) {
	defer progress.Watch().End()
	if !r.pod.Acquire() {
		flow.Close() // unreachable: the agent holds a reference while this loop runs
		return
	}
	s := inbound{
		conn: flow, protocol: steal.UDP, accepted: time.Now(), pod: r.pod,
		dst: flow.LocalAddr().(*net.UDPAddr).AddrPort(), idleTimeout: r.forwarder.cfg.FlowIdleTimeout,
	}
	if r.dnsPorts[s.dst.Port()] {
		s.idleTimeout, s.isDNS = dnsTimeout, true
	}
	r.forwarder.enqueue(s)
}

// closeWithRoute closes the flow when its route changes. UDP has no close of its
// own, so an active flow would otherwise stay with the old target forever. The
// caller must call stop.
func (c *connection) closeWithRoute() (stop func() bool) {
	return context.AfterFunc(c.to.ctx, func() { c.conn.Close() })
}

// isNormalFlowEnd reports whether err means that a flow timed out or was closed by
// either side.
func isNormalFlowEnd(err error) bool {
	switch errs.Reason(err) {
	case tunnel.ReasonIdle, tunnel.ReasonDisconnected:
		return true
	}
	return errors.Is(err, net.ErrClosed)
}

// forwardFlowToApp proxies a UDP flow to the application until it is idle, the
// port's route changes or the client returns.
func (c *connection) forwardFlowToApp(ctx context.Context, cause reason) (outcome, reason) {
	app, err := c.pod.Backend.Datagrams().DialApp(ctx, c.dst)
	if err != nil {
		c.conn.Close()
		return outcomeReset, reasonAppUnreachable
	}
	for _, p := range c.replay {
		_, _ = app.Write(p) // any datagram may be lost
	}
	c.replay = nil
	idle := time.NewTimer(c.idleTimeout)
	defer idle.Stop()
	ended := make(chan error, 2)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer app.Close()
	defer c.conn.Close()
	for _, pair := range [][2]net.Conn{{app, c.conn}, {c.conn, app}} {
		wg.Go(func() { ended <- copyDatagrams(pair[0], pair[1], func() { idle.Reset(c.idleTimeout) }) })
	}
	for wasAway := false; ; {
		to, _, changed := c.pod.Routes.Lookup(c.port())
		away := to != nil && to.away.Load()
		returned := wasAway && !away
		if to != c.to || returned {
			return outcomeApp, cause
		}
		wasAway = away
		select {
		case <-changed:
		case <-idle.C:
			return outcomeApp, cause
		case err := <-ended:
			if errors.Is(err, syscall.ECONNREFUSED) {
				return outcomeReset, reasonAppUnreachable
			}
			return outcomeApp, cause
		case <-ctx.Done():
			return outcomeReset, reasonStopping
		}
	}
}

// copyDatagrams copies datagrams from src to dst until an error occurs.
func copyDatagrams(dst, src net.Conn, onActivity func()) (err error) {
	defer panics.RecoverTo(&err)
	b := make([]byte, udp.MaxSize)
	for {
		n, err := src.Read(b)
		if err != nil {
			return err
		}
		onActivity()
		if _, err := dst.Write(b[:n]); err != nil && !errors.Is(err, syscall.EMSGSIZE) {
			return err
		}
	}
}
