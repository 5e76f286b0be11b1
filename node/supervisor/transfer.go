//go:build linux

package supervisor

import (
	"context"
	"sync"
	"time"
)

// This file has the steps by which a node moves between two running Supervisors.
// Each keeps its own children.

// awaitPrepared blocks until the traffic process knows the intercepts and is connected
// to the manager and the container runtime.
func (s *Supervisor) awaitPrepared(ctx context.Context) error {
	return s.traffic.await(ctx, func() bool {
		if s.traffic.successor == nil {
			return false
		}
		state := s.traffic.successor.snapshot()
		return state.ready && state.status.Connected && state.status.Warning == ""
	})
}

// takeOver adopts the predecessor's attachments and activates all children.
func (s *Supervisor) takeOver(pods []podState, files fileList) {
	_ = s.traffic.call(func() error { // a stopped Supervisor needs no attachments
		s.bridgeHeartbeat()
		s.restorePods(pods, files)
		s.bridgeHeartbeat() // again, since many pods take a while
		s.traffic.preparing = false
		if s.traffic.successor != nil {
			s.traffic.promoteSuccessor()
		}
		return nil
	})
	s.suspendAuxiliary(false)
}

// handOver stops the auxiliary processes, retires the traffic process and passes the
// attachments to send. If that fails, supervision resumes. Otherwise s only looks after
// its draining processes from then on.
func (s *Supervisor) handOver(send func([]podState, fileList) error) error {
	s.transferMu.Lock()
	defer s.transferMu.Unlock()
	s.suspendAuxiliary(true)
	err := s.retireTraffic()
	if err == nil {
		err = s.sendPods(send)
	}
	if err != nil {
		if !s.withdrawn {
			s.traffic.setSuspended(false)
			s.suspendAuxiliary(false)
		}
		return err
	}
	s.pods.release()
	_ = s.direct.close() // no process accepts from it any more
	return nil
}

func (s *Supervisor) sendPods(send func([]podState, fileList) error) error {
	s.bridgeHeartbeat()
	var files fileList
	defer files.close()
	pods, err := s.pods.export(&files)
	if err != nil {
		return err
	}
	return send(pods, files)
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

// promoteSuccessor activates the process that was started while the slot was preparing.
func (sl *slot) promoteSuccessor() {
	c := sl.successor
	// Pausing orders the promotion strictly before or after the child's handshake.
	c.server.Pause()
	defer c.server.Resume()
	sl.logger.Info("activating successor", "pid", c.proc.Pid)
	state := c.snapshot()
	if !state.ready {
		// The prepared process has died. Do not hold connections while its replacement starts.
		if err := sl.sup.pods.disarm(); err != nil {
			sl.logger.Error("failed to disarm pods", "err", err)
		}
	}
	sl.activate(c)
	if !state.welcomed {
		return // the handshake will report it as active
	}
	if err := c.server.Activate(); err != nil {
		sl.logger.Error("failed to activate successor; killing it", "err", err)
		c.kill()
	}
}

// retireTraffic returns once no traffic process is active, within the retire timeout.
func (s *Supervisor) retireTraffic() error {
	sl := s.traffic
	sl.windDown(func() {
		if err := sl.active.server.Retire(); err != nil {
			sl.logger.Error("failed to send retire request", "err", err)
		}
		sl.retireTimer = time.After(sl.spec.Policy.RetireTimeout)
	})
	return sl.await(context.Background(), func() bool { return sl.active == nil })
}

// withdraw stops stealing and stops the auxiliary processes. The traffic process keeps
// its connections and exits after the last. A handOver is still possible.
func (s *Supervisor) withdraw() {
	s.transferMu.Lock()
	defer s.transferMu.Unlock()
	s.withdrawn = true
	s.traffic.windDown(func() {
		if err := s.traffic.active.server.Withdraw(); err != nil {
			s.traffic.active.kill()
		}
	})
	s.suspendAuxiliary(true)
}

// awaitDrained blocks until no traffic process is left after handOver or withdraw.
func (s *Supervisor) awaitDrained(ctx context.Context) error {
	return s.traffic.await(ctx, func() bool { return len(s.traffic.children) == 0 })
}

// suspendAuxiliary calls setSuspended for all auxiliary slots at once.
func (s *Supervisor) suspendAuxiliary(suspended bool) {
	var wg sync.WaitGroup
	for _, sl := range s.auxiliary {
		wg.Go(func() { sl.setSuspended(suspended) })
	}
	wg.Wait()
}

// windDown keeps the slot from starting processes, and calls endActive
// on its goroutine if one is active.
func (sl *slot) windDown(endActive func()) {
	_ = sl.call(func() error { // a stopped slot has no processes
		sl.suspended = true
		if sl.active != nil {
			endActive()
		}
		return nil
	})
}

// release closes the descriptors of attachments that another supervisor has adopted.
func (p *podSet) release() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, att := range p.byUID {
		if att.skLookup != nil {
			att.skLookup.Release()
		}
		for _, ln := range att.listeners {
			_ = ln.Close()
		}
	}
	clear(p.byUID)
}

// reregister makes the traffic process describe the node to the manager again, because
// a successor that failed may have registered its own version and address.
func (s *Supervisor) reregister() {
	if c := s.traffic.activeChild(); c != nil && c.snapshot().status.Connected {
		_ = c.server.Reregister() // its replacement registers anyway
	}
}
