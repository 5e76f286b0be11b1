package traffic

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"sync"

	"trivet/node/ipc"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
)

// Attacher gets backends from the holder.
type Attacher struct {
	holder *ipc.Client
	// successor: visitors were served by another process until a moment ago.
	successor bool

	mu      sync.Mutex
	beating map[*beating]struct{} // guarded by mu
}

// NewAttacher makes an Attacher, for a process that takes another one's place or not.
func NewAttacher(holder *ipc.Client, successor bool) *Attacher {
	return &Attacher{holder: holder, successor: successor, beating: map[*beating]struct{}{}}
}

// Beat passes a heartbeat to the backends that do not read the shared one.
func (a *Attacher) Beat() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	var problems []error
	for b := range a.beating {
		problems = append(problems, b.Beat())
	}
	return errors.Join(problems...)
}

// beating is a backend with a heartbeat of its own, which gets one for as long as it
// is open.
type beating struct {
	steal.Backend
	attacher *Attacher
}

// follow begins to pass heartbeats on.
func (a *Attacher) follow(b steal.Backend) (steal.Backend, error) {
	// The heart knows nothing against it yet; its next beat is a moment away.
	if err := b.Beat(); err != nil {
		return nil, errors.Join(err, b.Close())
	}
	f := &beating{Backend: b, attacher: a}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.beating[f] = struct{}{}
	return f, nil
}

// Close ends the use of the backend.
func (b *beating) Close() error {
	b.attacher.mu.Lock()
	delete(b.attacher.beating, b)
	b.attacher.mu.Unlock()
	return b.Backend.Close()
}

// Attach returns the backend for a pod, which the caller closes. That does not
// end the attachment; Detach does.
func (a *Attacher) Attach(ctx context.Context, pod *workload.Pod) (steal.Backend, error) {
	fronts := frontsOf(pod)
	req := ipc.AttachRequest{UID: pod.UID, Net: pod.Net}
	for _, f := range fronts {
		req.ProxyAddrs = append(req.ProxyAddrs, f.Listen.String())
	}
	attached, files, err := a.holder.Attach(ctx, req)
	if err != nil {
		return nil, fmt.Errorf("attach to pod %s/%s: %w", pod.Namespace, pod.Name, err)
	}
	backend, err := a.open(attached, pod, fronts, files)
	if err != nil {
		return nil, fmt.Errorf("attach to pod %s/%s: %w", pod.Namespace, pod.Name, err)
	}
	return backend, nil
}

// Detach gives the pod back to its app.
func (a *Attacher) Detach(ctx context.Context, uid string) error { return a.holder.Detach(ctx, uid) }

// frontsOf returns the ports of the pod that have an address in front.
func frontsOf(pod *workload.Pod) []workload.Port {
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

// open makes the backend of its descriptors, which it owns.
func (a *Attacher) open(attached ipc.Attached, pod *workload.Pod, fronts []workload.Port, files []*os.File) (steal.Backend, error) {
	name := attached.Backend
	if name == steal.NameNFTables {
		r, err := steal.AdoptRedirect(files, attached.Table)
		if err != nil {
			return nil, err
		}
		return a.follow(r)
	}
	if name == steal.NameSkLookup {
		set, err := steal.FilesFrom(files)
		if err != nil {
			closeFiles(files)
			return nil, err
		}
		w, err := steal.Adopt(set)
		if err != nil {
			return nil, err
		}
		return w, nil
	}
	defer closeFiles(files)
	if name != steal.NameProxy || len(files) != len(fronts) {
		return nil, fmt.Errorf("holder gave %d descriptors for %s, want one for each of %d addresses",
			len(files), name, len(fronts))
	}
	return a.openProxy(pod, fronts, files)
}

func (a *Attacher) openProxy(pod *workload.Pod, fronts []workload.Port, files []*os.File) (steal.Backend, error) {
	cfg := steal.ProxyConfig{Wait: a.successor} // nobody goes to the app before ports are armed
	fail := func(err error) (steal.Backend, error) {
		for _, r := range cfg.Routes {
			r.Listener.Close()
		}
		return nil, err
	}
	for i, f := range files {
		ln, err := net.FileListener(f)
		if err != nil {
			return fail(fmt.Errorf("listener %s: %w", fronts[i].Listen, err))
		}
		tcp, ok := ln.(*net.TCPListener)
		if !ok {
			ln.Close()
			return fail(errors.New("descriptor is of no TCP listener"))
		}
		cfg.Routes = append(cfg.Routes, steal.Route{
			Listener: tcp, Original: netip.AddrPortFrom(pod.IP, fronts[i].Number), App: fronts[i].App,
		})
	}
	p, err := steal.NewProxy(cfg)
	if err != nil {
		return fail(err)
	}
	return a.follow(p)
}

func closeFiles(files []*os.File) {
	for _, f := range files {
		f.Close()
	}
}
