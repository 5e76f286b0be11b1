package actor

import (
	"fmt"
	"time"

	"github.com/asynkron/protoactor-go/actor"

	"trivet/internal/runtime/panics"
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

// A restartPlan says when a failed actor starts again.
type restartPlan struct {
	at         time.Duration // as Executor.Elapsed
	quarantine bool
}

// restart schedules a restart, or applies OnExceed if the child has none left.
func (s *supervision) restart() {
	child, exec := s.child, s.child.system.exec
	delay, ok := child.failures.nextRestart(child.policy, exec.Now(), exec.Jitter())
	attrs := panics.Attrs(s.err)
	switch {
	case ok:
		child.logger().Warn("actor failed; restarting", append(attrs, "delay", delay, "failures", len(child.failures))...)
		if len(child.failures) < repeatedFailures {
			child.recordProblem(wasRestarted, s.err)
		} else {
			child.recordProblem(keepsFailing, s.err)
		}
		s.schedule(restartPlan{at: exec.Elapsed() + delay})
	case child.policy.OnExceed == Quarantine:
		child.logger().Error("actor quarantined", append(attrs, "retry", QuarantineTime)...)
		child.recordProblem(wasQuarantined, s.err)
		s.quarantine()
	case child.policy.OnExceed == Escalate:
		child.logger().Error("actor exceeded its restart limit; escalating", attrs...)
		child.recordProblem(wasStopped, s.err)
		s.escalate()
	default:
		child.logger().Error("actor exceeded its restart limit; stopping it", attrs...)
		child.recordProblem(wasStopped, s.err)
		s.stop()
	}
}

// schedule has the child clean up now, and start again as planned.
func (s *supervision) schedule(plan restartPlan) {
	s.child.mb.mu.Lock()
	s.child.restart = plan
	s.child.mb.mu.Unlock()
	s.RestartChildren(s.pid)
}

// quarantine sets the child aside, and escalates if its group has lost too many.
func (s *supervision) quarantine() {
	exec := s.child.system.exec
	s.child.kind.quarantined.Add(1)
	s.schedule(restartPlan{at: exec.Elapsed() + QuarantineTime, quarantine: true})
	g := s.parent.group
	if g == nil {
		return // only groups limit their quarantined children
	}
	n, total := g.recordQuarantine(s.pid.Id, exec.Now()), len(s.Children())
	// A few failures point to bad inputs, and many to a fault that all children share.
	if n < minQuarantined || n*quarantineShare < total {
		return
	}
	clear(g.quarantined) // count from zero for the next escalation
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

// setCause records err for Ref.Err and the Stop hook, unless c is already stopping.
func (c *core) setCause(err error) {
	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	if !c.mb.stopping {
		c.cause = err
	}
}
