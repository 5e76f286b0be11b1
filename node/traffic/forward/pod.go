//go:build linux

package forward

import (
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"trivet/node/nodehealth"
	"trivet/node/traffic/probes"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
)

// inbound is a stolen TCP connection or UDP flow.
type inbound struct {
	conn     net.Conn
	protocol steal.Protocol
	// dst is the original destination.
	dst      netip.AddrPort
	accepted time.Time
	pod      *Pod
	// idleTimeout overrides the tunnel's default if nonzero.
	idleTimeout time.Duration
	isDNS       bool
	// probeSlot is set if the connection holds one of its pod's probeSlots.
	probeSlot bool
	// place is held until the connection has a destination. It is nil for a port without a limit.
	place *reservation
}

func (s inbound) port() Port { return Port{s.dst.Port(), s.protocol} }

// Pod is the state that an agent shares with its connections. It is reference
// counted, because connections can outlive the agent.
type Pod struct {
	name      string
	forwarder *Forwarder
	Backend   steal.Backend
	Routes    *Routes
	Probes    *probes.Guard
	// Dials holds the dials of the application.
	Dials steal.DialQueue
	// Admission limits the callers of the ports that are shared with the application.
	Admission Admission
	// CheckListeners gets a value when the application's listeners may have stopped accepting.
	CheckListeners chan struct{}
	// Logger names the pod in its records. It may be replaced before the first use of the Pod.
	Logger  *slog.Logger
	tunnels TunnelOpener
	// held and heldFlows count the TCP connections and UDP flows waiting for an
	// upstream client. They are separate so that a UDP flood cannot crowd out TCP.
	held, heldFlows atomic.Int64
	missed          missedCounts
	warnings        warningLog
	metrics         *metrics
	// probeSlots has an element for each possible probe that was admitted by an exhausted node.
	probeSlots   chan struct{}
	health       *nodehealth.PodWatch
	overloadSeen chan struct{}
	// spliced has a *connection key for each TCP connection that goes to the application whole.
	// The value is its splicedContent.
	spliced sync.Map
	// unreadable holds, by Port, NotHTTP or usesTLS until the port receives a request, and then "".
	unreadable        sync.Map
	unreadableChanged chan struct{}
	// idleTimeouts holds a *httproute.IdleTimeout for each Port that has been routed per request.
	idleTimeouts sync.Map
	// yielded is set once the next process owns the armed ports.
	yielded atomic.Bool
	// loops tracks the accept and receive loops.
	loops sync.WaitGroup

	mu   sync.Mutex
	refs int // guarded by mu
}

// NewPod returns a Pod that owns backend and has one reference.
func (f *Forwarder) NewPod(pod *workload.Pod, backend steal.Backend, tunnels TunnelOpener) *Pod {
	p := &Pod{
		name: pod.Namespace + "/" + pod.Name, Backend: backend, Probes: probes.NewGuard(pod, backend), Routes: newRoutes(),
		Logger: f.cfg.Logger.With("pod", pod.Namespace+"/"+pod.Name), metrics: f.metrics, tunnels: tunnels, refs: 1,
		forwarder: f, probeSlots: make(chan struct{}, maxProbeSlots), overloadSeen: make(chan struct{}, 1),
		unreadableChanged: make(chan struct{}, 1), CheckListeners: make(chan struct{}, 1),
	}
	p.Admission = Admission{pod: p, ports: map[uint16]*appBacklog{}}
	p.health = f.cfg.Health.WatchPod(func() { signal(p.overloadSeen) })
	return p
}

// Yield stops accepting traffic for pod without disarming it, so that the next
// process can take over. Established connections stay open.
func (f *Forwarder) Yield(pod *Pod) error {
	pod.Admission.Limit(nil, true)
	pod.yielded.Store(true) // early, so that a loop that ends from now on leaves the ports armed
	err := pod.Backend.Yield()
	pod.loops.Wait() // a loop may still be dispatching a connection
	// Only the next process learns of new intercepts, so HTTP callers should reconnect to it.
	pod.Routes.retire()
	f.drainBackend(pod)
	return err
}

// Acquire adds a reference. It returns false if the backend is already closed.
func (p *Pod) Acquire() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.refs == 0 {
		return false
	}
	p.refs++
	return true
}

// Release drops a reference. Dropping the last one closes the backend.
func (p *Pod) Release() {
	p.mu.Lock()
	p.refs--
	last := p.refs == 0
	p.mu.Unlock()
	if !last {
		return
	}
	p.health.End()
	if err := errors.Join(p.Probes.Close(), p.Backend.Close()); err != nil {
		p.Logger.Warn("failed to close steal backend", "err", err)
	}
}
