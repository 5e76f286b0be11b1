//go:build linux

package agent

import (
	"context"
	"fmt"
	"net/netip"
	"slices"

	"trivet/internal/runtime/panics"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal/proxy"
	"trivet/node/traffic/tap"
)

// hostTranslated is for a pod that shares the node's own rules, which apply after a packet has been copied.
var hostTranslated = forward.Warning{
	Message: "this pod uses the host's network, so requests that its own node forwards from a Service or a node port are not seen",
	Hint:    "call the node's address, or call the Service from another node",
}

// A capture reads the copies of a port's traffic for its catches and wiretaps. It runs beside the
// driver, and takes nothing from the port, so the port's mode does not concern it.
type capture struct {
	reader *tap.Reader
	stop   func()
	// done is closed when the capture has ended. err then says why, unless it was stopped.
	done chan struct{}
	err  error
	olderConns
}

// tapRoutes returns the usable catches and wiretaps that have a port.
func (d *driver) tapRoutes() []*routeState {
	return slices.DeleteFunc(d.usableRoutes(), func(r *routeState) bool { return !r.hasPort() || !r.Wiretap })
}

// setCaptures runs a capture for exactly the ports that have taps, and returns the errors of the taps
// that have none, by ID. If watchErr is set, probes cannot be left out, and no further capture starts.
func (d *driver) setCaptures(watchErr error) map[string]error {
	wanted := map[forward.Port]error{}
	for _, r := range d.tapRoutes() {
		wanted[r.Port] = nil
	}
	for port, c := range d.captures {
		if _, isWanted := wanted[port]; isWanted && !isClosed(c.done) {
			continue
		}
		c.stop()
		delete(d.captures, port)
		if c.err != nil {
			wanted[port] = c.err // a later pass tries again
		}
	}
	for port, err := range wanted {
		if err == nil && d.captures[port] == nil {
			wanted[port] = d.startCapture(port, watchErr)
		}
	}
	failed := map[string]error{}
	for _, r := range d.tapRoutes() {
		if err := wanted[r.Port]; err != nil {
			d.cfg.Logger.Error("failed to copy port", "port", r.Port, "err", err)
			failed[r.Intercept] = err
		}
	}
	return failed
}

func (d *driver) startCapture(port forward.Port, watchErr error) error {
	if watchErr != nil {
		return watchErr
	}
	source, err := d.openSource(port)
	if err != nil {
		return err
	}
	stopped, stop := context.WithCancel(context.Background())
	c := &capture{reader: d.pod.NewTapReader(port, source, func() { signal(d.reapply) }), done: make(chan struct{})}
	c.stop = func() {
		c.asker = d.setAsker(c.asker, port, false)
		stop()
		<-c.done
	}
	d.captures[port] = c
	c.olderConns = d.listOlder(port)
	d.start(func(ctx context.Context) {
		defer func() {
			close(c.done)
			if c.err != nil {
				signal(d.reapply)
			}
		}()
		defer source.Close()
		defer context.AfterFunc(ctx, stop)()
		// A bug in reading copies must not restart the agent, which would disturb a colleague's intercept.
		c.err = panics.Try(func() error { return c.reader.Run(stopped) })
	})
	return nil
}

// openSource returns the copies of a port: the kernel's, or those of the proxy, which needs no root.
func (d *driver) openSource(port forward.Port) (tap.Source, error) {
	pod := d.cfg.Pod
	if b, ok := d.pod.Backend.(*proxy.Backend); ok {
		if declared, _ := findTCPPort(pod, port.Number); !declared.Listen.IsValid() {
			return nil, fmt.Errorf("port %v has no listen address, which the proxy backend requires", port)
		}
		return b.Watch(port.Number), nil
	}
	var addrs []netip.Addr
	for _, k := range keysOf(pod, d.pod.Backend, port) {
		if !k.Addr.IsUnspecified() {
			addrs = append(addrs, k.Addr)
		}
	}
	return tap.OpenKernel(pod.Net, port.Number, addrs)
}

// settleTap is the part of settleRoute for a tap whose capture runs.
func (d *driver) settleTap(r *routeState) {
	if d.cfg.Pod.Net.Host && d.cfg.Pod.Kubernetes {
		d.pod.Warn(r.Target, hostTranslated)
	}
	// An active tap that was not in effect here has missed the time since the pod's start, a
	// failure or a handover. A new pod usually has it before its application has started.
	missed := !r.inEffect && !r.waiting && r.resumed
	if missed && (!d.cfg.Pod.Kubernetes || d.findListener(r.Port.Number) != "") {
		d.pod.RecordBypassed(r.Target, forward.BypassAgentStarting, 0)
	}
	r.inEffect, r.resumed = true, true
}
