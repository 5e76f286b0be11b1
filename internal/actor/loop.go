package actor

import (
	"runtime"
	"slices"

	"github.com/asynkron/protoactor-go/actor"

	"trivet/internal/runtime/panics"
)

// loop handles messages until the mailbox is idle. On a Stepper it handles one
// message.
func (m *mailbox) loop() {
	m.watch.labelGoroutine()
	for !m.runBatch() {
		m.step.Store(0)
		if m.stepwise {
			m.dispatcher.Schedule(m.loopFunc)
			return
		}
		runtime.Gosched() // a busy actor must not keep its processor from the others
	}
}

// runBatch handles a batch of messages and reports whether the mailbox is idle.
// Panics in a Behavior are recovered earlier, by core.call.
func (m *mailbox) runBatch() (idle bool) {
	finished := false // tells a return from Goexit, for which recover also yields nil
	defer func() {
		if finished {
			return
		}
		if v := recover(); v != nil {
			m.owner.crashed(panics.NewError(v))
			return
		}
		// Goexit cannot be stopped, so continue on another goroutine.
		m.owner.crashed(errGoexit)
		m.dispatcher.Schedule(m.loopFunc)
	}()
	for range m.dispatcher.Throughput() {
		step, msg := m.next()
		switch step {
		case stepIdle:
			finished = true
			return true
		case stepDeliver:
			m.invoker.InvokeUserMessage(deliverySignal{})
			m.current = item{}
			continue
		case stepSystem:
			m.invoker.InvokeSystemMessage(msg)
		case stepWake:
			m.invoker.InvokeUserMessage(msg)
		case stepStop:
			// Draining first fails the queued Asks, which a worker may be waiting for.
			m.drain()
			if !m.holdForWorkers(msg) {
				m.invoker.InvokeSystemMessage(msg)
			}
		}
	}
	finished = true
	return false
}

type action int

const (
	stepIdle action = iota
	stepSystem
	stepWake
	stepStop
	stepDeliver // the item is in m.current
)

// next dequeues the next step.
func (m *mailbox) next() (action, any) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.steps++
	m.step.Store(m.steps)
	for m.system.len() > 0 {
		switch msg := m.system.pop().(type) {
		case *actor.SuspendMailbox:
			m.suspended = !m.supervisor
		case *actor.ResumeMailbox:
			m.suspended = false
		case *actor.Restart, wakeSignal:
			// The library would bring a stopping or stopped actor back to life.
			if m.stopping {
				continue
			}
			// Incarnations must not overlap. The last worker requeues the message.
			if m.workers > 0 {
				m.held = msg
				continue
			}
			if msg == (wakeSignal{}) {
				return stepWake, msg
			}
			return stepSystem, msg
		case *actor.Stop:
			return stepStop, msg
		default:
			return stepSystem, msg
		}
	}
	if m.canDeliver() && (m.takeInternal() || m.takeUser()) {
		return stepDeliver, nil
	}
	// The lock is held since the queues were found empty, so the next sender starts a new loop.
	m.running = false
	m.step.Store(0)
	m.user.shrink()
	m.internal.shrink()
	m.system.shrink()
	return stepIdle, nil
}

// takeInternal moves an internal item to m.current. Internal and external messages
// alternate so that neither starves.
func (m *mailbox) takeInternal() bool {
	if !m.internalNext && m.user.len() > 0 {
		return false
	}
	for m.internal.len() > 0 {
		it := m.internal.pop()
		if it.timer != nil && !it.timer.deliver() {
			continue // the timer was stopped after it fired
		}
		m.current = it
		m.internalNext = false
		return true
	}
	return false
}

// takeUser moves the oldest external message to m.current and gives the free slot
// to the first blocked sender.
func (m *mailbox) takeUser() bool {
	if m.user.len() == 0 {
		return false
	}
	m.current = item{msg: m.user.pop(), external: true}
	m.internalNext = true
	if len(m.waiters) > 0 {
		w := m.waiters[0]
		m.waiters = slices.Delete(m.waiters, 0, 1)
		m.user.push(w.msg)
		w.done <- nil
	}
	return true
}

// drain disposes of all queued messages. The mailbox must already refuse new ones.
func (m *mailbox) drain() {
	m.mu.Lock()
	user, inner := m.user.take(), m.clearInternal()
	cause := m.refusal()
	m.mu.Unlock()
	for _, msg := range user {
		m.owner.lost(msg, cause)
	}
	m.owner.discard(inner)
}

// clearInternal empties the internal queue and returns its items, except for
// stopped timers. The caller must hold mu.
func (m *mailbox) clearInternal() []item {
	return slices.DeleteFunc(m.internal.take(), func(it item) bool {
		return it.timer != nil && !it.timer.deliver()
	})
}

// holdForWorkers defers msg if workers are running and reports whether it did.
func (m *mailbox) holdForWorkers(msg any) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.workers == 0 {
		return false
	}
	m.held = msg
	return true
}

// postResult queues a worker's result. It returns false if the incarnation has
// ended.
func (m *mailbox) postResult(it item) (accepted bool) {
	m.mu.Lock()
	if it.inc.ended {
		m.mu.Unlock()
		return false
	}
	m.internal.push(it)
	m.scheduleAndUnlock()
	return true
}

// workerDone records that a worker has returned. The last worker releases a
// deferred Restart or Stop.
func (m *mailbox) workerDone() {
	m.mu.Lock()
	m.workers--
	if m.workers == 0 && m.held != nil {
		m.system.push(m.held)
		m.held = nil
	}
	m.scheduleAndUnlock()
}
