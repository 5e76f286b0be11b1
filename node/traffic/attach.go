//go:build linux

package traffic

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/actor"
	"trivet/internal/runtime/progress"
	"trivet/internal/sys/sockutil"
	"trivet/node/ipc"
	"trivet/node/traffic/drops"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/proxy"
	"trivet/node/traffic/steal/sklookup"
	"trivet/node/workload"
)

// A podAttacher builds steal backends from the supervisor's descriptors.
type podAttacher struct {
	supervisor *ipc.Client
	// successor is set if this process replaces a running one.
	successor bool
	tasks     progress.Tracker

	mu      sync.Mutex
	tracked map[*trackedBackend]struct{} // guarded by mu
	closed  proxy.Stats                  // proxy counters of closed backends; guarded by mu
}

func newPodAttacher(supervisor *ipc.Client, successor bool) *podAttacher {
	return &podAttacher{supervisor: supervisor, successor: successor, tracked: map[*trackedBackend]struct{}{}}
}

// Beat sends a heartbeat to the proxy backends, which do not use the shared map.
func (a *podAttacher) Beat() {
	a.mu.Lock()
	defer a.mu.Unlock()
	for b := range a.tracked {
		b.Beat()
	}
}

// registerMetrics exports the counters that only the proxy backend has.
func (a *podAttacher) registerMetrics(reg prometheus.Registerer) {
	drops.Export(reg, "proxy_overflow", func() uint64 { return a.sumProxyStats().Overflow })
	drops.Export(reg, "proxy_reset", func() uint64 { return a.sumProxyStats().Refused })
}

func (a *podAttacher) sumProxyStats() proxy.Stats {
	a.mu.Lock()
	defer a.mu.Unlock()
	sum := a.closed
	for b := range a.tracked {
		addProxyStats(&sum, b)
	}
	return sum
}

func addProxyStats(sum *proxy.Stats, b *trackedBackend) {
	stats := b.Stats()
	sum.Overflow += stats.Overflow
	sum.Refused += stats.Refused
}

// A trackedBackend is a proxy backend that receives the attacher's heartbeats until it is closed.
type trackedBackend struct {
	*proxy.Backend
	attacher *podAttacher
}

// track registers b for heartbeats.
func (a *podAttacher) track(b *proxy.Backend) steal.Backend {
	b.Beat() // or the backend would be stale until the next tick
	f := &trackedBackend{Backend: b, attacher: a}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.tracked[f] = struct{}{}
	return f
}

// Close unregisters and closes the backend.
func (b *trackedBackend) Close() error {
	b.attacher.mu.Lock()
	if _, ok := b.attacher.tracked[b]; ok {
		addProxyStats(&b.attacher.closed, b)
	}
	delete(b.attacher.tracked, b)
	b.attacher.mu.Unlock()
	return b.Backend.Close()
}

// Attach returns a backend for pod, which the caller must close. The supervisor
// keeps the attachment until [ipc.Client.Detach].
func (a *podAttacher) Attach(ctx context.Context, pod *workload.Pod) (steal.Backend, error) {
	proxied := proxyPorts(pod)
	req := ipc.AttachRequest{UID: pod.UID, Net: pod.Net}
	for _, f := range proxied {
		req.ProxyAddrs = append(req.ProxyAddrs, f.Listen.String())
	}
	end := actor.AllowStall(ctx) // all pods wait for the one supervisor
	attached, files, err := a.supervisor.Attach(ctx, req)
	end()
	if err != nil {
		return nil, fmt.Errorf("attach to pod %s/%s: %w", pod.Namespace, pod.Name, err)
	}
	backend, err := a.openBackend(attached, pod, proxied, files)
	if err != nil {
		return nil, fmt.Errorf("attach to pod %s/%s: %w", pod.Namespace, pod.Name, err)
	}
	return backend, nil
}

// Listen implements podapi.Config.Listen. [ipc.Client.Detach] releases the listeners.
func (a *podAttacher) Listen(ctx context.Context, key string, ns workload.Net, addresses []string) (listeners []net.Listener, err error) {
	_, files, err := a.supervisor.Attach(ctx, ipc.AttachRequest{UID: key, Net: ns, ListenAddrs: addresses})
	if err != nil {
		return nil, err
	}
	defer sockutil.CloseFiles(files)
	for _, f := range files {
		ln, err := net.FileListener(f)
		if err != nil {
			for _, ln := range listeners {
				ln.Close()
			}
			return nil, fmt.Errorf("adopt listener: %w", err)
		}
		listeners = append(listeners, ln)
	}
	return listeners, nil
}

// proxyPorts returns the ports of pod that have a listen address.
func proxyPorts(pod *workload.Pod) []workload.Port {
	var out []workload.Port
	for _, c := range pod.Containers {
		for _, p := range c.Ports {
			if p.Listen.IsValid() {
				out = append(out, p)
			}
		}
	}
	return out
}

// openBackend builds a backend and takes ownership of files.
func (a *podAttacher) openBackend(
	attached ipc.Attached, pod *workload.Pod, proxied []workload.Port, files []*os.File,
) (steal.Backend, error) {
	name := attached.Backend
	if name == steal.NameSkLookup {
		set, err := sklookup.FilesFrom(files)
		if err != nil {
			sockutil.CloseFiles(files)
			return nil, err
		}
		w, err := sklookup.Adopt(set)
		if err != nil {
			return nil, err
		}
		return w, nil
	}
	defer sockutil.CloseFiles(files)
	if name != steal.NameProxy || len(files) == 0 || len(files) != len(proxied) {
		return nil, fmt.Errorf("got %d descriptors for backend %s, want %d",
			len(files), name, len(proxied))
	}
	return a.openProxy(pod, proxied, files)
}

func (a *podAttacher) openProxy(pod *workload.Pod, proxied []workload.Port, files []*os.File) (steal.Backend, error) {
	cfg := proxy.Config{DeferAccept: a.successor, Progress: &a.tasks} // arm ports before accepting
	for i, f := range files {
		ln, err := sockutil.AdoptListener(f)
		if err != nil {
			for _, r := range cfg.Routes {
				r.Listener.Close()
			}
			return nil, fmt.Errorf("listener %s: %w", proxied[i].Listen, err)
		}
		cfg.Routes = append(cfg.Routes, proxy.Route{
			Listener: ln, Original: netip.AddrPortFrom(pod.IP, proxied[i].Number), App: proxied[i].App,
		})
	}
	return a.track(proxy.New(cfg)), nil
}
