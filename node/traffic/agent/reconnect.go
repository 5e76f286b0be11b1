//go:build linux

package agent

import (
	"context"

	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/takeover"
)

// startReconnector asks the gRPC callers of the connections that are added to the result to
// reconnect, until stopped is done. Those that it cannot ask stay in the status.
func (d *driver) startReconnector(stopped context.Context, port forward.Port) *takeover.Reconnector {
	r := takeover.NewReconnector(port.Number, d.cfg.Metrics.existing.WithLabelValues(endedByGoAway).Inc)
	if d.pod.Backend.Name() == steal.NameProxy {
		return r // it may lack root, and its sockets have other ports than the pod's
	}
	d.start(func(ctx context.Context) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(stopped, cancel)()
		if err := r.Run(ctx, d.cfg.Pod.Net.Open); err != nil {
			d.cfg.Logger.Warn("failed to ask gRPC callers to reconnect", "port", port, "err", err)
		}
	})
	return r
}

// reconnectOlder asks the present gRPC callers of a port to reconnect, until stopped is done. A capture
// cannot decode their headers.
func (d *driver) reconnectOlder(stopped context.Context, port forward.Port) {
	r := d.startReconnector(stopped, port)
	conns, err := listDirect(d.pod, port)
	if err != nil {
		d.cfg.Logger.Warn("failed to list existing connections", "port", port, "err", err)
	}
	for _, c := range conns {
		if !c.Queued && isIntercepted(d.cfg.Pod, d.pod.Backend, c.To) {
			r.Add(c.From, c.Dup)
		}
	}
}
