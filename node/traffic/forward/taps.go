//go:build linux

package forward

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"sync/atomic"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/http/httpwatch"
	"trivet/node/traffic/httproute"
	"trivet/node/traffic/probes"
	"trivet/node/traffic/sniff"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/tap"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

var unsearched = Warning{
	Message: "some responses were not searched to their end: " +
		"they exceed 1 MiB (4 MiB decompressed), have an unreadable encoding, or came too fast",
	Hint: "if the request that you want is not caught, select it with --route or -H",
}

// NewTapReader returns the Reader for the catches and wiretaps that [Pod.SetRules] gives to a port.
// It calls onStatus when its status has changed. The caller must hold a reference while it runs.
func (p *Pod) NewTapReader(port Port, source tap.Source, onStatus func()) *tap.Reader {
	return tap.NewReader(tap.Config{
		Source: source, Probes: tapProbes{p.Probes, p, port}, OnStatus: onStatus,
		Taps:            func() []*tap.Tap { return p.Routes.rulesOf(port).taps },
		IsShortOfMemory: func() bool { return p.forwarder.memoryLevel() != httproute.MemoryAmple },
		OnHTTP:          func() { p.RecordHTTP(port) },
	})
}

// A tapOwner is the [tap.Owner] for the client of a rule.
type tapOwner struct {
	*ruleRoute
	pod *Pod
	// legs counts the copies.
	legs atomic.Uint32
}

func (p *Pod) newTap(rr *ruleRoute) *tap.Tap {
	return &tap.Tap{Filter: rr.Filter, Catch: rr.Catch, Owner: &tapOwner{ruleRoute: rr, pod: p}}
}

// Dial implements [tap.Owner].
func (o *tapOwner) Dial(ctx context.Context, c sniff.Conn) (net.Conn, error) {
	if o.route.away.Load() {
		return nil, errOwnerAway
	}
	in := inbound{protocol: steal.TCP, dst: c.Server, pod: o.pod}
	r := &requestRouter{forwarder: o.pod.forwarder, inbound: in, caller: c.Caller, ctx: ctx}
	r.legCount.Store(o.legs.Add(1) - 1) // a caller may have several copies at a time
	l := &leg{route: o.route, isCopy: true}
	r.startLeg(l)
	return copyLeg{l, r}, nil
}

// A copyLeg is a leg whose Close waits for its far end.
type copyLeg struct {
	*leg
	router *requestRouter
}

func (l copyLeg) Close() error {
	defer l.router.legs.Wait()
	return l.leg.Close()
}

// Send implements [tap.Owner]. A copy waits for an absent client, because a rare failure is worth that.
func (o *tapOwner) Send(ctx context.Context, h *carrierv1.Caught, parts [][]byte) error {
	f := o.pod.forwarder
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(o.route.interceptCtx, cancel)()
	for present, changed := f.Present(o.Client); !present; present, changed = f.Present(o.Client) {
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	// A request may outlast the intercept, and with it the owner's right to see it.
	if err := o.route.interceptCtx.Err(); err != nil {
		return err
	}

	_, h.Pod, _ = strings.Cut(o.pod.name, "/")
	h.Intercept, h.Port, h.Age = o.Intercept, uint32(o.Port.Number), int64(max(time.Since(time.Unix(0, h.GetStart())), 0))
	st, err := f.cfg.Carriers.Open(ctx, o.Client, &carrierv1.Open{Target: &carrierv1.Open_Caught{Caught: h}})
	if err != nil {
		return err
	}
	defer st.Close()
	defer context.AfterFunc(ctx, func() { st.Reset(errStopped) })()
	o.CountRequest()
	defer f.cfg.Meter.trackTunnel(o.Intercept, func() (uint64, uint64) { return st.Stats().Out, 0 })()
	for _, part := range parts {
		if len(part) == 0 {
			continue // the client may have closed the stream after the last byte
		}
		if _, err := st.Write(part); err != nil {
			return err
		}
	}
	return st.WaitAccepted(ctx)
}

// CountRequest implements [tap.Owner].
func (o *tapOwner) CountRequest() { o.pod.forwarder.cfg.Meter.countRequest(o.Intercept) }

// CountLoss implements [tap.Owner].
func (o *tapOwner) CountLoss(cause tap.Loss, n uint64) {
	o.pod.metrics.tapLosses[cause].Add(float64(n))
	o.pod.missed.add(o.Target, reason(cause), true, n)
}

// ReportUnsearched implements [tap.Owner].
func (o *tapOwner) ReportUnsearched() { o.pod.Warn(o.Target, unsearched) }

// ReportObstacle implements [tap.Owner].
func (o *tapOwner) ReportObstacle(obstacle httpwatch.Obstacle) {
	switch {
	case obstacle == httpwatch.MidHTTP2: // the agent names these connections
	case o.ReadsRequests() && obstacle == httpwatch.UsesTLS:
		o.pod.RecordUnreadable(o.Rule, usesTLS)
	case o.ReadsRequests() && obstacle == httpwatch.NotHTTP:
		o.pod.RecordUnreadable(o.Rule, NotHTTP)
	case !o.ReadsRequests():
		o.pod.Warn(o.Target, Warning{
			Message: fmt.Sprintf("an older connection to port %d is not copied, because it is not plain HTTP", o.Port.Number),
			Hint:    "such a connection can be copied only from its beginning, so have its caller reconnect",
		})
	}
}

// tapProbes implements [tap.Probes]. It passes on the warnings about traffic that only looks like probes.
type tapProbes struct {
	*probes.Guard
	pod  *Pod
	port Port
}

func (t tapProbes) IsProbeConn(c sniff.Conn) bool {
	return t.isProbe(t.RouteHandshake(c.Caller, c.Server, c.Seq[sniff.Input], c.Seq[sniff.Output]))
}

func (t tapProbes) IsProbeRequest(req *http1.Request, caller, server netip.AddrPort) bool {
	return t.isProbe(t.RouteRequest(req, caller, server))
}

func (t tapProbes) IsProbeTLS(caller, server netip.AddrPort) bool {
	return t.isProbe(t.RouteTLS(caller, server))
}

func (t tapProbes) isProbe(route *probes.Route) bool {
	if route != nil && route.Warning.Message != "" {
		for _, each := range t.pod.Routes.rulesOf(t.port).taps {
			t.pod.Warn(each.Owner.(*tapOwner).Target, Warning(route.Warning))
		}
	}
	return route != nil
}
