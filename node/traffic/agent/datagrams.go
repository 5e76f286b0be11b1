package agent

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
	"trivet/node/traffic/heartbeat"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/udp"
	"trivet/node/workload"
	"trivet/tunnel"
)

// answerTime is how long a name server has for an answer: resolvers ask again then.
const answerTime = 5 * time.Second

// receiver is the loop that takes a pod's stolen datagrams, and makes a connection
// of what each visitor sends.
type receiver struct {
	pod     *attached
	tunnels *Tunnels
	heart   *heartbeat.Heart
	// names are the ports of name servers.
	names map[uint16]bool
}

// nameServers returns the UDP ports of the pod that name servers have: 53, and what
// is declared by a name such as dns or dns-udp.
func nameServers(pod *workload.Pod) map[uint16]bool {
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

// run receives until ctx ends. Then it sees to it that nothing more is stolen, and
// ends the flows: their visitors' next datagrams are for who comes after it.
func (r *receiver) run(ctx context.Context) {
	defer r.pod.taking.Done()
	loop := r.heart.Loop(r.pod.name + " datagrams")
	defer loop.End()
	in := r.pod.backend.Datagrams()
	flows := udp.NewFlows(in, udp.Limits{Questions: func(port uint16) bool { return r.names[port] }}, r.tunnels.cfg.Metrics.datagrams)
	defer flows.Close()
	for ctx.Err() == nil {
		loop.Alive()
		_ = in.SetReadDeadline(time.Now().Add(heartbeat.Round))
		flow, err := flows.Next()
		switch {
		case flow != nil:
			r.hand(flow)
		case err == nil, errors.Is(err, os.ErrDeadlineExceeded):
		case errors.Is(err, os.ErrClosed):
			return
		default:
			r.pod.logger.Warn("receive stolen datagram", "pod", r.pod.name, "err", err)
			select {
			case <-time.After(acceptPause):
			case <-ctx.Done():
			}
		}
	}
	if r.pod.yielded.Load() {
		return
	}
	if err := disarmAll(r.pod.backend); err != nil {
		r.pod.logger.Error("pod was not disarmed in order", "pod", r.pod.name, "err", err)
	}
}

// hand gives a flow to its owner. It never waits.
func (r *receiver) hand(flow *udp.Flow) {
	if !r.pod.use() {
		flow.Close() // the loop itself is a user, so this cannot be
		return
	}
	s := stolen{
		conn: flow, protocol: steal.UDP, at: time.Now(), pod: r.pod,
		dst: flow.LocalAddr().(*net.UDPAddr).AddrPort(), idle: r.tunnels.cfg.IdleFlow,
	}
	if r.names[s.dst.Port()] {
		s.idle = answerTime
	}
	r.tunnels.take(s)
}

// endWithRoute ends a flow when its port is no longer the owner's: unlike a
// connection, a flow has no end that would leave the visitor to the next one. The
// function that it returns has to be called.
func (c *connection) endWithRoute() (stop func() bool) {
	return context.AfterFunc(c.to.ctx, func() { c.conn.Close() })
}

// endsFlow tells whether a tunnel of datagrams has ended as they do: because nothing
// moved, or because one of its ends closed it.
func endsFlow(err error) bool {
	switch errs.Reason(err) {
	case tunnel.ReasonIdle, tunnel.ReasonDisconnected:
		return true
	}
	return errors.Is(err, net.ErrClosed)
}

// flowToApp gives what a visitor sends to the app and brings its answers back, until
// nothing has moved for long or the port is somebody else's.
func (c *connection) flowToApp(ctx context.Context, why reason) (outcome, reason) {
	app, err := c.pod.backend.Datagrams().DialApp(ctx, c.dst)
	if err != nil {
		c.conn.Close()
		return outReset, whyNoApp
	}
	idle := time.NewTimer(c.idle)
	defer idle.Stop()
	ended := make(chan error, 2)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer app.Close()
	defer c.conn.Close()
	for _, way := range [][2]net.Conn{{app, c.conn}, {c.conn, app}} {
		wg.Go(func() { ended <- pumpDatagrams(way[0], way[1], func() { idle.Reset(c.idle) }) })
	}
	for {
		to, _, changed := c.pod.routes.lookup(c.port())
		if to != c.to {
			return outApp, why
		}
		select {
		case <-changed:
		case <-idle.C:
			return outApp, why
		case err := <-ended:
			if errors.Is(err, syscall.ECONNREFUSED) {
				return outReset, whyNoApp
			}
			return outApp, why
		case <-ctx.Done():
			return outReset, whyStopping
		}
	}
}

// pumpDatagrams copies one way until an error.
func pumpDatagrams(dst, src net.Conn, moved func()) error {
	b := make([]byte, udp.MaxSize)
	for {
		n, err := src.Read(b)
		if err != nil {
			return err
		}
		moved()
		if _, err := dst.Write(b[:n]); err != nil && !errors.Is(err, syscall.EMSGSIZE) {
			return err
		}
	}
}
