package actor

import (
	"fmt"
	"time"

	"github.com/asynkron/protoactor-go/actor"

	"trivet/internal/panics"
)

// failure is the report that the library delivers from a child to its supervisor.
type failure struct {
	child *core
	err   error
	// escalated is set if child is a group that passes on the failure of a descendant.
	escalated bool
}

// strategy is the supervisor strategy for all actors and groups. Its state lives in
// the cores.
type strategy struct{}

// HandleFailure handles a failed, suspended child. The library calls it on the
// parent's goroutine.
func (strategy) HandleFailure(
	_ *actor.ActorSystem, supervisor actor.Supervisor, pid *actor.PID,
	_ *actor.RestartStatistics, reason, _ any,
) {
	f, ok := reason.(*failure)
	if !ok { // unreachable: mailbox reports only *failure
		supervisor.StopChildren(pid)
		return
	}
	if f.child.isStopping() {
		return // a Stop has overtaken the report, and takes precedence
	}
	s := supervision{
		Supervisor: supervisor, parent: f.child.parent, child: f.child, pid: pid, err: f.err,
	}
	if f.escalated {
		s.escalate()
	} else {
		s.restart()
	}
}

// supervision holds the context for handling one failure.
type supervision struct {
	actor.Supervisor
	parent, child *core
	pid           *actor.PID
	err           error
}

// restart schedules a restart, or applies OnExceed if the child has none left.
func (s *supervision) restart() {
	exec := s.child.system.exec
	delay, ok := s.child.failures.nextRestart(s.child.policy, exec.Now(), exec.Jitter())
	if ok {
		s.child.logger().Warn("actor failed; restarting",
			append(panics.Attrs(s.err), "delay", delay, "failures", len(s.child.failures))...)
		s.child.restartAfter(delay, func() { s.RestartChildren(s.pid) })
		return
	}
	if s.child.policy.OnExceed == Escalate {
		s.child.logger().Error("actor exceeded its restart limit; escalating", panics.Attrs(s.err)...)
		s.escalate()
		return
	}
	s.quarantine()
}

// quarantine stops the child permanently and escalates if its group has lost too many.
func (s *supervision) quarantine() {
	s.child.logger().Error("actor quarantined", panics.Attrs(s.err)...)
	s.child.kind.quarantined.Add(1)
	s.stop()
	g := s.parent.group
	if g == nil {
		return // only groups limit their quarantined children
	}
	n, total := g.recordQuarantine(s.parent.system.exec.Now(), len(s.Children()))
	// A few failures point to bad inputs, and many to a fault that all children share.
	if n < minQuarantined || n*quarantineShare < total {
		return
	}
	g.times = nil // count from zero for the next escalation
	err := fmt.Errorf("%s: %d of %d children quarantined within %s, the last one: %w",
		s.parent.path(), n, total, quarantineWindow, s.reason())
	s.propagate(err)
}

// escalate turns the child's failure into a failure of the parent.
func (s *supervision) escalate() {
	// A group keeps running, because its other children are healthy.
	if s.child.group == nil {
		s.stop()
	}
	if s.parent.group == nil {
		s.parent.fail(fmt.Errorf("child: %w", s.reason()))
		return
	}
	s.propagate(s.reason())
}

// reason returns the failure prefixed with the child's name. A group's errors
// already include it.
func (s *supervision) reason() error {
	if s.child.group != nil {
		return s.err
	}
	return fmt.Errorf("%s: %w", s.child.path(), s.err)
}

// propagate reports err to the parent's supervisor or, at the root, to OnEscalate.
func (s *supervision) propagate(err error) {
	if s.parent.parent == nil {
		s.parent.system.reportEscalation(s.child.name, err)
		return
	}
	s.EscalateFailure(&failure{child: s.parent, err: err, escalated: true}, nil)
}

func (s *supervision) stop() {
	s.child.setCause(s.err) // first, because it has no effect once the Stop is posted
	s.StopChildren(s.pid)
}

// restartAfter schedules restart unless c is stopping.
func (c *core) restartAfter(d time.Duration, restart func()) {
	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	if !c.mb.stopping {
		c.backoff = c.system.exec.AfterFunc(d, restart)
	}
}

// setCause records err for Ref.Err and the Stop hook, unless c is already stopping.
func (c *core) setCause(err error) {
	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	if !c.mb.stopping {
		c.cause = err
	}
}
