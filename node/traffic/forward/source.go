//go:build linux

package forward

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync/atomic"
	"time"

	"trivet/internal/health"
	"trivet/node/traffic/sourceip"
)

// sourceLossNotice is how long a [SourceLoss] is reported. A pod may have few new connections.
const sourceLossNotice = 10 * time.Minute

// A SourceLoss remembers when the node last failed to preserve callers' addresses.
// The zero value is ready to use, and it is safe for concurrent use.
type SourceLoss struct{ latest atomic.Pointer[lostSource] }

type lostSource struct {
	pod   string
	cause error
	at    time.Time
}

// Check returns a warning if that has happened recently.
func (s *SourceLoss) Check() []health.Check {
	l := s.latest.Load()
	if l == nil || time.Since(l.at) > sourceLossNotice {
		return nil
	}
	message := fmt.Sprintf("pod %s cannot be shared by filters, because it would not see its callers' addresses: %v", l.pod, l.cause)
	return []health.Check{{Name: "source-address", Level: health.Warning, Message: message}}
}

// CheckSource returns an error, and tells the operator, if the application would not see the addresses of
// the callers that the node passes to it. Behind the proxy backend, it never sees them in any case.
func (p *Pod) CheckSource() error {
	cause, isLost := errors.AsType[*sourceip.Error](p.Backend.CheckSourceIP())
	if !isLost || cause.Reason == sourceip.ReasonNoNamespace {
		return nil
	}
	p.forwarder.cfg.SourceLoss.latest.Store(&lostSource{p.name, cause.Err, time.Now()})
	return cause.Err
}

// mayLoseSource reports whether the application may get a connection from source with the pod's address,
// and counts it if so. caller is nil for a connection of the node's own.
func (p *Pod) mayLoseSource(cause *sourceip.Error, dst, source netip.AddrPort, caller net.Conn) bool {
	isProbe := func() bool {
		return p.Probes.MayCarryProbes(source, dst) || p.Probes.RouteConn(caller, source, dst) != nil
	}
	harmless := cause.Reason == sourceip.ReasonNoNamespace || caller == nil || source.Addr() == dst.Addr()
	if !harmless && !isProbe() {
		return false
	}
	p.metrics.sourceLost.WithLabelValues(cause.Reason).Inc()
	return true
}
