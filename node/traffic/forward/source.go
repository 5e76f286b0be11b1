//go:build linux

package forward

import (
	"fmt"
	"sync/atomic"
	"time"

	"trivet/internal/health"
	"trivet/node/traffic/sourceip"
)

// sourceLossNotice is how long a [SourceLoss] is reported. A pod may have few new connections.
const sourceLossNotice = 10 * time.Minute

// A SourceLoss remembers when an application last saw its own address in place of a caller's.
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
	message := fmt.Sprintf("while pod %s is intercepted, it sees its own address in place of its callers': %v", l.pod, l.cause)
	return []health.Check{{Name: "source-address", Level: health.Warning, Message: message}}
}

// ReportSourceLoss tells the operator and the owners of port's intercepts that the application does not
// see the addresses of the callers that the node passes to it.
func (p *Pod) ReportSourceLoss(port Port, cause *sourceip.Error) {
	if cause.Reason == sourceip.ReasonNoNamespace {
		return // behind the proxy backend, it never sees them
	}
	p.forwarder.cfg.SourceLoss.latest.Store(&lostSource{p.name, cause.Err, time.Now()})
	w := Warning{
		Message: fmt.Sprintf("other callers of port %d reach the application from the pod's own address: %v", port.Number, cause.Err),
		Hint:    "stop if the application trusts, limits or logs its callers by address",
	}
	for _, t := range p.Routes.rulesOf(port).targets {
		p.Warn(t, w)
	}
}
