//go:build linux

package agent

import (
	"context"
	"os"

	"trivet/node/traffic/forward"
	"trivet/node/traffic/takeover"
)

// startReconnector asks the HTTP/2 callers of the connections that are added to the result to
// reconnect, until stopped is done. Those that it cannot ask stay in the status.
func (d *driver) startReconnector(stopped context.Context, port forward.Port) *takeover.Reconnector {
	r := takeover.NewReconnector(port.Number, d.cfg.Metrics.existing.WithLabelValues(endedByGoAway).Inc)
	if os.Geteuid() != 0 {
		return r
	}
	d.start(func(ctx context.Context) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(stopped, cancel)()
		if err := r.Run(ctx, d.cfg.Pod.Net.Open); err != nil {
			d.cfg.Logger.Warn("failed to ask HTTP/2 callers to reconnect", "port", port, "err", err)
		}
	})
	return r
}
