//go:build linux

package supervisor

import (
	"context"
	"sync"
	"time"
)

// This file has the steps by which a node moves between two running Supervisors.
// Each keeps its own children. A pod's attachment consists of the sockets that receive its stolen
// traffic and, with sk_lookup, the map of armed ports and the program's link.
//
//	step         holds lock and links   accepts       writes the heartbeat
//	1. prepare   old supervisor         old process   old process
//	2. retire    old supervisor         nobody        old process, until it has retired
//	3. transfer  both, or the message   nobody        each supervisor, in bridgeHeartbeat
//	4. activate  new supervisor         new process   new process
//
// The old traffic process then drains the connections that it has accepted.
//
// No connection is lost, because these invariants hold:
//
//   - Every listener and link has an open descriptor at all times. The old supervisor closes its own
//     only after it has sent duplicates, and the kernel keeps those open in the message.
//   - No step disarms a port, so the kernel queues new connections while nobody accepts. If that
//     outlasts the heartbeat, sk_lookup gives later ones to the application.
//   - At most one traffic process is active. The attachments are sent only after the old one has
//     retired or exited, and only an active process may attach or detach, so the list is final.
//   - Established connections never move, so they depend on no step.
//
// If a process dies:
//
//   - The new daemon, in step 1: nothing has changed, except that it may have registered with the
//     manager. See reregister.
//   - The new daemon, in step 2: sending fails, and the old supervisor starts another traffic
//     process, as after a crash. The retired one keeps draining.
//   - Whichever daemon alone holds the links: the kernel detaches the programs, so new connections reach
//     the applications, and frees the lock. Queued connections may be reset. A surviving instance
//     starts the node again; a daemon without an instance ID exits.
//   - The old traffic process, in step 2 or later: its connections are reset, and the hand-over continues.
//   - The new traffic process, after step 1: its supervisor takes over all the same, and disarms
//     the pods for the replacement.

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
		// This runs on the slot's goroutine, so no process starts or becomes active in between.
		s.bridgeHeartbeat()
		s.restorePods(pods, files)
		s.bridgeHeartbeat() // again, since many pods take a while
		s.traffic.preparing = false
		// Without a successor, the slot is waiting to restart it, and the next process starts as active.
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
	// The successor starts its own once it has the node. Stopping these can take seconds, so it
	// comes first, while the traffic process still accepts.
	s.suspendAuxiliary(true)
	s.traffic.releasePID()
	err := s.retireTraffic()
	if err == nil {
		err = s.sendPods(send)
	}
	if err != nil {
		// A retired process never accepts again, so the slot starts another, unless the node is stopping.
		if !s.withdrawn {
			s.traffic.setSuspended(false)
			s.suspendAuxiliary(false)
		}
		return err
	}
	// Detaching would disarm the ports, whose map the successor shares.
	s.pods.release()
	_ = s.direct.close() // no process accepts from it any more
	return nil
}

func (s *Supervisor) sendPods(send func([]podState, fileList) error) error {
	s.bridgeHeartbeat() // the retired process has stopped writing it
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
		c.kill() // it would stay on standby, and nobody would accept
	}
}

// retireTraffic returns once no traffic process is active, within the retire timeout.
func (s *Supervisor) retireTraffic() error {
	sl := s.traffic
	sl.windDown(func() {
		// After a failure, the process either exits or is killed when the timer fires.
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
