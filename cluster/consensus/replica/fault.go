//go:build linux

package replica

import (
	"trivet/internal/fault"
	commandv1 "trivet/proto/trivet/command/v1"
)

// ackedEarly injects a bug that the chaos checkers must detect: it acknowledges a
// batch before commit. It does nothing in normal builds.
func (p *proposer) ackedEarly(batch *Batch) bool {
	if !fault.Planted(fault.AckBeforeCommit) {
		return false
	}
	p.finish(batch, make([]*commandv1.Result, batch.Commands), nil)
	return true
}
