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

	"trivet/internal/fairshare"
	"trivet/internal/limit"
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
	// account holds what the connection and its legs cost.
	account *fairshare.Account
	// idleTimeout overrides the tunnel's default if nonzero.
	idleTimeout time.Duration
	// reserved is set if the connection holds one of the reservedSlots.
	reserved bool
	// doubtful is set if what the connection starts with may be the body of an earlier request.
	doubtful bool
}

func (s inbound) port() Port { return Port{s.dst.Port(), s.protocol} }

// Pod is the state that an agent shares with its connections. It is reference
// counted, because connections can outlive the agent.
type Pod struct {
	name    string
	uid     string
	Backend steal.Backend
	Routes  *Routes
	Probes  *probes.Guard
	// Logger names the pod in its records. It may be replaced before the first use of the Pod.
	Logger  *slog.Logger
	tunnels TunnelOpener
	// held and heldFlows count the TCP connections and UDP flows waiting for a
	// stock client. They are separate so that a UDP flood cannot crowd out TCP.
	held, heldFlows atomic.Int64
	missed          missedCounts
	warnings        warningLog
	metrics         *metrics
	meter           *Meter
	// account is the pod's share of the process. Its tenant is the pod's namespace.
	account *fairshare.Account
	// tapWork pays for the CPU time of wiretaps that is not on the path of a request. It is a
	// tenant of its own, so that a debt delays and drops only the namespace's copies.
	tapWork *fairshare.Account
	// loopWork pays for that of the accept and receive loops. It is a tenant of its own, so that
	// a loop, which also admits the probes, never waits behind the pod's connections.
	loopWork *fairshare.Account
	// responder answers the probes of a replaced container.
	responder probes.Responder
	// reserve counts the reservedSlots in use by UID, so those of earlier agents count too.
	reserve         *limit.Quota[string]
	overloadedUntil atomic.Pointer[time.Time]
	overloadBegan   chan struct{}
	// spliced has a *connection key for each TCP connection that goes to the application whole.
	// Its value is true if the connection is known not to be HTTP.
	spliced sync.Map
	// moving is held while a connection is taken from the application, which uses the listener.
	moving sync.Mutex
	// yielded is set once the next process owns the armed ports.
	yielded atomic.Bool
	// loops tracks the accept and receive loops.
	loops sync.WaitGroup

	mu   sync.Mutex
	refs int // guarded by mu
}

// NewPod returns a Pod that owns backend and has one reference.
func (f *Forwarder) NewPod(pod *workload.Pod, backend steal.Backend, tunnels TunnelOpener) *Pod {
	return &Pod{
		name: pod.Namespace + "/" + pod.Name, Backend: backend, Probes: probes.NewGuard(pod, backend), Routes: newRoutes(),
		Logger: f.cfg.Logger.With("pod", pod.Namespace+"/"+pod.Name), metrics: f.metrics, tunnels: tunnels, refs: 1,
		meter: f.cfg.Meter, account: f.cfg.Resources.Open(pod.Tenant()),
		tapWork: f.cfg.Resources.Open("wiretaps in " + pod.Tenant()), warnings: warningLog{account: f.cfg.Resources.Open(pod.Tenant())},
		loopWork: f.cfg.Resources.Open("listeners in " + pod.Tenant()), uid: pod.UID, reserve: f.reserve, overloadBegan: make(chan struct{}, 1),
	}
}

// Yield stops accepting traffic for pod without disarming it, so that the next
// process can take over. Established connections stay open.
func (f *Forwarder) Yield(pod *Pod) error {
	pod.yielded.Store(true)
	err := pod.Backend.Yield()
	pod.loops.Wait() // a loop may still be dispatching a connection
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
	p.warnings.account.Close()
	if err := errors.Join(p.Probes.Close(), p.Backend.Close()); err != nil {
		p.Logger.Warn("failed to close steal backend", "err", err)
	}
}
