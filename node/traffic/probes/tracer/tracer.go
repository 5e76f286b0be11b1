//go:build linux

package tracer

import (
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"trivet/internal/feature"
	"trivet/internal/sys/netns"
	"trivet/node/support"
)

// Callers is a set of kinds of process.
type Callers uint8

const (
	// Kubelet is a process named Config.Kubelet in the PID namespace of this process.
	Kubelet Callers = 1 << iota
	// Exec is a process of the pod that does not descend from PID 1 of its container.
	Exec
	// Mesh is Istio's agent in the pod, which runs probes on the kubelet's behalf.
	Mesh
)

// Port configures the tracing of one destination port.
type Port struct {
	// Callers are the processes whose connections are probes.
	Callers Callers
	// Exempt adds the probes to Config.Exemptions.
	Exempt bool
}

// Config configures a Tracer. The caller may close the handles after Start.
type Config struct {
	// Pod is the pod's network namespace.
	Pod *netns.Handle
	// Kubelet is the kubelet's process name, as in /proc/PID/comm.
	Kubelet string
	// Exemptions is the result of sklookup.Backend.Exemptions, or nil.
	Exemptions *ebpf.Map
}

// A Tracer recognizes the probes of one pod. It is safe for concurrent use.
type Tracer struct {
	mu      sync.RWMutex
	program *program // guarded by mu; nil when detached
	slot    uint32
	probes  *ebpf.Map       // guarded by mu; nil when closed
	ports   map[uint16]bool // guarded by mu; the ports in the kernel's map
}

// Start returns a Tracer that traces no ports yet. The Tracers of a process share one program.
func Start(cfg Config) (*Tracer, error) {
	p, slot, err := acquireSlot()
	if err != nil {
		return nil, support.Explain(feature.HealthProbes, err)
	}
	t := &Tracer{program: p, slot: slot, ports: map[uint16]bool{}}
	if err := t.fillSlot(cfg); err != nil {
		return nil, errors.Join(fmt.Errorf("start probe tracer: %w", err), t.Close())
	}
	return t, nil
}

func (t *Tracer) fillSlot(cfg Config) (err error) {
	t.probes, err = ebpf.NewMap(t.program.probesSpec)
	if err != nil {
		return err
	}
	state := podState{NetNS: cfg.Pod.ID().Ino}
	copy(state.Kubelet[:], cfg.Kubelet)
	if cfg.Exemptions != nil {
		err = t.program.Exempts.Put(t.slot, cfg.Exemptions)
	}
	return errors.Join(err, t.program.Pods.Put(t.slot, state), t.program.Probes.Put(t.slot, t.probes))
}

// SetPorts traces exactly the given ports, of which there may be 256.
func (t *Tracer) SetPorts(ports map[uint16]Port) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case t.program == nil:
		return os.ErrClosed
	case len(ports) > maxPorts:
		return fmt.Errorf("cannot recognize probes on more than %d ports", maxPorts)
	}
	return t.setPortsLocked(ports)
}

func (t *Tracer) setPortsLocked(ports map[uint16]Port) error {
	for number := range t.ports {
		if _, ok := ports[number]; ok {
			continue
		}
		if err := t.program.Probed.Delete(portKey{uint16(t.slot), number}); err != nil {
			return fmt.Errorf("stop tracing port %d: %w", number, err)
		}
		delete(t.ports, number)
	}
	for number, port := range ports {
		if err := t.program.Probed.Put(portKey{uint16(t.slot), number}, port); err != nil {
			return fmt.Errorf("trace port %d: %w", number, err)
		}
		t.ports[number] = true
	}
	return nil
}

// IsProbe reports whether the socket with the given SO_COOKIE belongs to a recent
// probe, even one that its caller has closed.
func (t *Tracer) IsProbe(cookie uint64) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	var present uint8
	return t.probes != nil && t.probes.Lookup(cookie, &present) == nil
}

// IsProbeHandshake is like IsProbe for the connection whose caller's and server's first bytes have the
// given sequence numbers. The node remembers some thousands of probes that way.
func (t *Tracer) IsProbeHandshake(callerSeq, serverSeq uint32) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	var cookie uint64
	var present uint8
	if t.program == nil || t.program.Seqs.Lookup(uint64(callerSeq)<<32|uint64(serverSeq), &cookie) != nil {
		return false
	}
	return t.probes.Lookup(cookie, &present) == nil
}

// IsExecWaiting reports whether an [Exec] process has a connection to an untraced port of
// the pod, provided that the latest such connection is younger than maxAge.
func (t *Tracer) IsExecWaiting(maxAge time.Duration) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	var state podState
	if t.program == nil || t.program.Pods.Lookup(t.slot, &state) != nil || state.OpenExecs <= 0 {
		return false
	}
	var now unix.Timespec
	return unix.ClockGettime(unix.CLOCK_MONOTONIC, &now) == nil && time.Duration(now.Nano()-state.LastExec) < maxAge
}

// Detach stops tracing, but IsProbe keeps recognizing earlier probes. It is idempotent.
func (t *Tracer) Detach() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.program
	if p == nil {
		return nil
	}
	err := t.setPortsLocked(nil)
	for _, m := range []*ebpf.Map{p.Probes, p.Exempts} {
		if failure := m.Delete(t.slot); !errors.Is(failure, ebpf.ErrKeyNotExist) {
			err = errors.Join(err, failure)
		}
	}
	t.program = nil
	return errors.Join(err, releaseSlot(t.slot))
}

// Close detaches t and forgets its probes. It is idempotent.
func (t *Tracer) Close() error {
	err := t.Detach()
	t.mu.Lock()
	defer t.mu.Unlock()
	err = errors.Join(err, t.probes.Close()) // a nil map has nothing to close
	t.probes = nil
	return err
}
