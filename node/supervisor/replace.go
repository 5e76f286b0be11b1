//go:build linux

package supervisor

import (
	"fmt"
	"time"
)

// MaxRetired limits the replaced traffic processes that are still draining.
const MaxRetired = 8

var errTooManyRetired = fmt.Errorf("%d replaced traffic processes are still draining; "+
	"wait for one to exit or restart the node", MaxRetired)

// Replace starts a handover to a new traffic process, without waiting for it. The
// old process keeps its established connections.
func (s *Supervisor) Replace() error {
	return s.traffic.call(func() error {
		if s.traffic.retiredCount() >= MaxRetired {
			return errTooManyRetired
		}
		s.traffic.replacing = true
		return nil
	})
}

// advanceHandover takes the next step of a handover, if one is in progress: the
// successor reports ready, the active process retires, the successor is activated.
func (sl *slot) advanceHandover() {
	if sl.active != nil {
		if sl.active.snapshot().retired {
			sl.logger.Info("child process retired; draining connections", "pid", sl.active.proc.Pid)
			sl.setRoles(nil, sl.successor)
			sl.retireTimer = nil
		}
	}
	if sl.successor == nil || sl.preparing || sl.suspended {
		return
	}
	next := sl.successor.snapshot()
	switch {
	case sl.active == nil && !next.ready:
		// The active process died. Do not hold connections while the successor starts.
		if err := sl.sup.pods.disarm(); err != nil {
			sl.logger.Error("failed to disarm pods", "err", err)
		}
		sl.promoteSuccessor()
	case sl.active == nil:
		sl.promoteSuccessor()
	case next.ready && sl.retireTimer == nil:
		sl.retireActive()
	}
}

func (sl *slot) retireActive() {
	if err := sl.active.server.Retire(); err != nil {
		sl.logger.Error("failed to send retire request", "err", err)
	}
	sl.retireTimer = time.After(sl.spec.Policy.RetireTimeout)
}

// bridgeHeartbeat keeps connections queuing between two active traffic processes.
func (s *Supervisor) bridgeHeartbeat() {
	if s.pods.beat == nil {
		return
	}
	if err := s.pods.beat.Write(); err != nil {
		s.cfg.Logger.Error("failed to write heartbeat", "err", err)
	}
}

func (sl *slot) promoteSuccessor() {
	c := sl.successor
	// Pausing orders the promotion strictly before or after the child's handshake.
	c.server.Pause()
	defer c.server.Resume()
	sl.logger.Info("activating successor", "pid", c.proc.Pid)
	if !c.snapshot().welcomed {
		sl.activate(c) // the handshake will report it as active
		return
	}
	sl.sup.bridgeHeartbeat()
	sl.activate(c)
	if err := c.server.Activate(); err != nil {
		sl.logger.Error("failed to activate successor; killing it", "err", err)
		c.kill()
	}
}

func (sl *slot) retiredCount() (n int) {
	sl.mu.Lock()
	defer sl.mu.Unlock()
	for _, c := range sl.children {
		if c != sl.active && c != sl.successor {
			n++
		}
	}
	return n
}
