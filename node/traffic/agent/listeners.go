//go:build linux

package agent

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"trivet/internal/sys/sockdiag"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
)

// unheardInterval is how often a port is checked while its application does not listen.
const unheardInterval = 25 * time.Millisecond

// A listenerWatch tells at once when a listener of the pod closes, or its backlog may be full. A load balancer
// tries another pod only if it cannot connect, so the node must accept nobody after that. Recovery is polled.
type listenerWatch struct {
	signal chan struct{}
	stop   func()
}

// closed returns nil if w is nil.
func (w *listenerWatch) closed() <-chan struct{} {
	if w == nil {
		return nil
	}
	return w.signal
}

// followsListeners reports whether the keys of a port in the given mode depend on the application's listeners.
// The proxy backend accepts every caller, with or without an intercept.
func (d *driver) followsListeners(mode portMode) bool {
	return mode == shared && d.pod.Backend.Name() != steal.NameProxy
}

// watchListeners runs a listenerWatch exactly while some port needs it.
func (d *driver) watchListeners() {
	needed := false
	for _, state := range d.ports {
		needed = needed || d.followsListeners(state.mode)
	}
	if !needed {
		d.stopWatchingListeners()
	} else if d.listeners == nil {
		stopped, stop := context.WithCancel(context.Background())
		w := &listenerWatch{signal: d.pod.CheckListeners, stop: stop}
		d.listeners = w
		d.start(func(ctx context.Context) {
			defer context.AfterFunc(ctx, stop)()
			ns, err := d.cfg.Pod.Net.Open()
			if err == nil {
				defer ns.Close()
				err = sockdiag.WatchListeners(stopped, ns, func() { signal(w.signal) })
			}
			if err != nil {
				d.cfg.Logger.Warn("failed to watch listeners; polling them", "err", err)
			}
		})
	}
}

func (d *driver) stopWatchingListeners() {
	if d.listeners != nil {
		d.listeners.stop()
		d.listeners = nil
	}
}

func (d *driver) findCountInterval() time.Duration {
	interval := countInterval
	for _, state := range d.ports {
		if d.isFull(state) && time.Since(state.fullSince) < stallTime {
			return fullInterval
		}
		if state.unheard || d.isFull(state) {
			interval = unheardInterval
		}
	}
	return interval
}

// haveListenersChanged reports whether some port is armed at other addresses than it should be. It also acts
// on the backlogs, which it reads in passing.
func (d *driver) haveListenersChanged() bool {
	defer d.limitCallers()
	for port, state := range d.ports {
		if d.followsListeners(state.mode) && !state.has(state.mode, d.findKeys(port, state.mode)) {
			return true
		}
	}
	return false
}

// findKeys returns the keys that the backend must have for a port in the given mode.
func (d *driver) findKeys(port forward.Port, mode portMode) []steal.Key {
	all := keysOf(d.cfg.Pod, d.pod.Backend, port)
	switch {
	case mode == disarmed:
		return nil
	case !d.followsListeners(mode):
		return all
	}
	listeners, err := d.readBacklog(port)
	if state := d.ports[port]; err != nil && state != nil && state.mode == mode && !state.unheard {
		return state.keys // the next poll tries again
	}
	return narrowKeys(all, listeners)
}

// listListeners returns the application's listeners on a port.
func (d *driver) listListeners(port forward.Port) ([]sockdiag.Socket, error) {
	ns, err := d.cfg.Pod.Net.Open()
	if err != nil {
		return nil, err
	}
	defer ns.Close()
	listeners, err := sockdiag.Listeners(ns)
	keys := keysOf(d.cfg.Pod, d.pod.Backend, port)
	isForeign := func(l sockdiag.Socket) bool { return len(narrowKeys(keys, []sockdiag.Socket{l})) == 0 }
	return slices.DeleteFunc(listeners, isForeign), err
}

// narrowKeys returns the sorted keys for the part of the traffic of keys that has a listener.
func narrowKeys(keys []steal.Key, listeners []sockdiag.Socket) (narrowed []steal.Key) {
	var heard []steal.Key
	for _, l := range listeners {
		heard = append(heard, steal.TCPKey(l.Local))
		if l.DualStack && l.Local.Addr() == netip.IPv6Unspecified() {
			heard = append(heard, steal.AnyAddress(l.Local.Port())[0])
		}
	}
	for _, k := range keys {
		for _, h := range heard {
			if h == k || h == k.Wildcard() {
				narrowed = append(narrowed, k)
			} else if h.Wildcard() == k {
				narrowed = append(narrowed, h)
			}
		}
	}
	slices.SortFunc(narrowed, func(a, b steal.Key) int { return a.Addr.Compare(b.Addr) })
	return slices.Compact(narrowed)
}

// warnUnheard tells the owner of a filter that its port refuses all callers.
func (d *driver) warnUnheard(r *routeState) {
	if !d.ports[r.Port].isUnheard() {
		return
	}
	w := forward.Warning{
		Message: fmt.Sprintf("a pod's application does not listen on port %d, so the pod refuses your requests too", r.Port.Number),
	}
	if r.Transport == forward.Carrier { // Telepresence has no such flag
		w.Hint = "they reach you again once it listens; to stand in for it, start again with --all"
	}
	d.pod.Warn(r.Target, w)
}
