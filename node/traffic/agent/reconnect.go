//go:build linux

package agent

import (
	"context"
	"net/netip"
	"sync/atomic"

	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/takeover"
)

// An owner is a route's user, as far as the older connections of its port are concerned.
type owner struct {
	forward.Rule
	// reconnect is set if the user has asked for their callers to reconnect.
	reconnect bool
}

// listOwners returns the owners of routes, and whether callers are to be asked for any of them now.
func listOwners(routes []*routeState) (owners []owner, asks bool) {
	for _, r := range routes {
		owners = append(owners, owner{r.Rule, r.reconnect})
		asks = asks || (r.reconnect && r.mode == serve)
	}
	return owners, asks
}

// An asker asks the HTTP/2 callers of the connections that are added to it to reconnect. Those that it
// cannot ask stay in the status. A nil asker asks nobody.
type asker struct {
	reconnector *takeover.Reconnector
	// stop ends the asking.
	stop func()
	// failure is nil unless no caller can be asked.
	failure atomic.Pointer[error]
}

// canAsk is false for the proxy, which may lack root, and whose sockets have other ports than the pod's.
func canAsk(pod *forward.Pod) bool { return pod.Backend.Name() != steal.NameProxy }

// setAsker returns a if it is wanted, a new asker for port in place of nil, and otherwise nil.
func (d *driver) setAsker(a *asker, port forward.Port, wanted bool) *asker {
	if !wanted || !canAsk(d.pod) {
		if a != nil {
			a.stop()
		}
		return nil
	}
	if a != nil {
		return a
	}
	stopped, stop := context.WithCancel(context.Background())
	a = &asker{reconnector: takeover.NewReconnector(port.Number, d.cfg.Metrics.existing.WithLabelValues(endedByGoAway).Inc), stop: stop}
	d.start(func(ctx context.Context) {
		defer context.AfterFunc(ctx, stop)()
		if err := a.reconnector.Run(stopped, d.cfg.Pod.Net.Open); err != nil {
			d.cfg.Logger.Warn("failed to ask callers to reconnect", "port", port, "err", err)
			a.failure.Store(&err)
			signal(d.reapply)
		}
	})
	return a
}

// add adds a connection, which need not be HTTP/2.
func (a *asker) add(caller netip.AddrPort, dup func() (int, error)) {
	if a != nil {
		a.reconnector.Add(caller, dup)
	}
}

// err returns the reason for which no caller can be asked, or nil.
func (a *asker) err() error {
	if a == nil || a.failure.Load() == nil {
		return nil
	}
	return *a.failure.Load()
}
