package agent

import (
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"trivet/node/traffic/agent/agentapi"
	"trivet/node/traffic/steal"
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
}

func (s inbound) port() Port { return Port{s.dst.Port(), s.protocol} }

// Pod is the state that an agent shares with its connections. It is reference
// counted, because connections can outlive the agent.
type Pod struct {
	name    string
	Backend steal.Backend
	Routes  *Routes
	logger  *slog.Logger
	// session holds the agent's session ID, or nil while it has none.
	session *atomic.Pointer[string]
	// service is nil if the agent service is disabled.
	service *agentapi.Service
	// held and heldFlows count the TCP connections and UDP flows waiting for a
	// tunnel. They are separate so that a UDP flood cannot crowd out TCP.
	held, heldFlows atomic.Int64
	// yielded is set once the next process owns the armed ports.
	yielded atomic.Bool
	// loops tracks the accept and receive loops.
	loops sync.WaitGroup

	mu   sync.Mutex
	refs int // guarded by mu
}

// Acquire adds a reference. It returns false if the backend is already closed.
func (a *Pod) Acquire() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.refs == 0 {
		return false
	}
	a.refs++
	return true
}

// Release drops a reference. Dropping the last one closes the backend.
func (a *Pod) Release() {
	a.mu.Lock()
	a.refs--
	last := a.refs == 0
	a.mu.Unlock()
	if !last {
		return
	}
	if err := a.Backend.Close(); err != nil {
		a.logger.Warn("failed to close steal backend", "pod", a.name, "err", err)
	}
}

// sessionID returns the agent's session, or "".
func (a *Pod) sessionID() string {
	if p := a.session.Load(); p != nil {
		return *p
	}
	return ""
}
