package actor

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync/atomic"

	"github.com/asynkron/protoactor-go/actor"

	"trivet/internal/actor/blockcheck"
)

// Reason indicates why Behavior.Stop is called.
type Reason uint8

const (
	// ReasonStopped means that the actor or an ancestor was asked to stop.
	ReasonStopped Reason = iota
	// ReasonRestarting means that this incarnation failed and is being replaced.
	ReasonRestarting
	// ReasonFailed means that the actor exceeded its restart limit.
	ReasonFailed
)

// String returns the name of the reason.
func (r Reason) String() string {
	switch r {
	case ReasonStopped:
		return "stopped"
	case ReasonRestarting:
		return "restarting"
	case ReasonFailed:
		return "failed"
	}
	return fmt.Sprintf("Reason(%d)", uint8(r))
}

// hooks is the part of an actor that depends on its message type. The methods run
// user code, so callers must recover from panics.
type hooks interface {
	start(*incarnation) error
	handle(msg any) error
	stop(Reason)
	lost(msg any)
}

// core is the untyped part of an actor or group. It implements the library's Actor
// interface and owns the mailbox.
type core struct {
	mb     mailbox
	hooks  hooks
	system *System
	parent *core // nil for the root
	name   string
	kind   *counters
	policy RestartPolicy // unused for a group
	group  *groupState   // nil for an actor

	// inCall is set while Start or Handle runs.
	inCall atomic.Bool
	// started is set once hooks.start has been called, so hooks.stop must be too.
	started bool

	failures history // accessed only by the parent, in HandleFailure

	inc           *incarnation  // guarded by mb.mu; nil before the first Start
	backoff       stopper       // guarded by mb.mu; pending restart, if any
	cause         error         // guarded by mb.mu; the failure that stopped the actor
	stopRequested bool          // guarded by mb.mu
	ended         bool          // guarded by mb.mu
	done          chan struct{} // guarded by mb.mu; created lazily
	tree          treeState     // guarded by mb.mu
}

var _ actor.Actor = (*core)(nil)

func newCore(system *System, parent *core, name, kind string, capacity int) *core {
	c := &core{system: system, parent: parent, name: name, kind: system.counters(kind)}
	c.mb = mailbox{owner: c, kind: c.kind, capacity: capacity}
	return c
}

// props describes c to the library. All incarnations reuse c; only the behavior is
// recreated.
func (c *core) props() *actor.Props {
	options := []actor.PropsOption{
		actor.WithMailbox(func() actor.Mailbox { return &c.mb }),
		actor.WithSupervisor(strategy{}),
	}
	if stepper, ok := c.system.exec.(Stepper); ok {
		var d actor.Dispatcher = stepDispatcher{stepper}
		if c.group != nil {
			// Spawn blocks on a group, so it runs in its caller until its mailbox is empty.
			d = actor.NewSynchronizedDispatcher(math.MaxInt)
		}
		options = append(options, actor.WithDispatcher(d))
	}
	return actor.PropsFromProducer(func() actor.Actor { return c }, options...)
}

// path returns the dotted name.
func (c *core) path() string {
	if c.parent == nil || c.parent.parent == nil {
		return c.name
	}
	return c.parent.path() + "." + c.name
}

func (c *core) logger() *slog.Logger {
	return c.system.logger.With("actor", c.path())
}

// Receive is called by the library on the mailbox goroutine. It ignores Restarting
// and Stopping: the incarnation has already ended, and Behavior.Stop must wait
// until the children have stopped.
func (c *core) Receive(ctx actor.Context) {
	switch ctx.Message().(type) {
	case deliverySignal:
		c.deliver()
	case *actor.Started:
		c.startIncarnation()
	case *actor.Stopped:
		c.terminate()
	}
}

// startIncarnation stops the previous behavior, if any, and starts a new one.
func (c *core) startIncarnation() {
	if c.isStopping() {
		return
	}
	if c.started {
		c.recordRestart()
		c.callStop(ReasonRestarting)
	}
	inc := &incarnation{core: c, state: StateRunning}
	c.mb.mu.Lock()
	inc.ended = c.mb.stopping // a Stop may have been posted since the check above
	c.inc = inc
	c.mb.mu.Unlock()
	c.started = true
	if err := c.call(func() error { return c.hooks.start(inc) }); err != nil {
		c.fail(fmt.Errorf("start: %w", err))
	}
}

// deliver handles mb.current.
func (c *core) deliver() {
	it := c.mb.current
	if it.err != nil {
		c.fail(it.err)
		return
	}
	msg := it.msg
	if a, ok := msg.(*askEnvelope); ok {
		msg = a.msg
	}
	if err := c.call(func() error { return c.hooks.handle(msg) }); err != nil {
		c.fail(fmt.Errorf("handle: %w", err))
	}
}

// call runs user code and turns a panic into an error.
func (c *core) call(f func() error) (err error) {
	c.inCall.Store(true)
	defer func() {
		c.inCall.Store(false)
		if v := recover(); v != nil {
			err = newPanicError(v)
		}
	}()
	c.runNonblocking(func() { err = f() })
	return err
}

// runNonblocking runs a method of the behavior. Tests verify that it does not block.
func (c *core) runNonblocking(method func()) {
	if c.group == nil && c.system.checked {
		blockcheck.Run(method)
		return
	}
	method()
}

// fail ends the incarnation and reports err to the supervisor. It runs on the
// mailbox goroutine.
func (c *core) fail(err error) {
	c.recordFailure(err)
	if a, ok := c.mb.current.msg.(*askEnvelope); ok {
		a.fail(fmt.Errorf("%w: %w", ErrFailed, err))
	}
	c.mb.mu.Lock()
	// The supervisor has already chosen to stop or restart c, and must not be asked again.
	decided := c.mb.stopping || (c.inc != nil && c.inc.ended)
	if !decided {
		c.mb.suspended = true
	}
	c.mb.mu.Unlock()
	if decided {
		c.logger().Warn("actor failed while stopping or restarting", failureAttrs(err)...)
		return
	}
	c.halt()
	c.mb.invoker.EscalateFailure(&failure{child: c, err: err}, nil)
}

// terminate runs the Stop hook and marks the actor as done.
func (c *core) terminate() {
	c.mb.mu.Lock()
	reason := ReasonStopped
	if c.cause != nil {
		reason = ReasonFailed
	}
	c.mb.mu.Unlock()
	if c.started {
		c.callStop(reason)
	}
	c.unregister()
	c.mb.mu.Lock()
	c.ended = true
	if c.done != nil {
		close(c.done)
	}
	c.mb.mu.Unlock()
}

// callStop runs the incarnation's deferred functions and then the Stop hook.
func (c *core) callStop(r Reason) {
	for _, f := range slices.Backward(c.inc.deferred) {
		c.contain(r, f)
	}
	c.contain(r, func() { c.runNonblocking(func() { c.hooks.stop(r) }) })
}

// contain runs a step of callStop. If a panic or Goexit reached the library, it would
// restart a stopping actor or leave the parent waiting forever. Containing Goexit
// requires a separate goroutine.
func (c *core) contain(r Reason, step func()) {
	c.system.exec.Isolate(func() {
		if err := Catch(step); err != nil {
			c.logger().Error("actor panicked in its stop hook", append(failureAttrs(err), "reason", r.String())...)
		}
	})
}

// halt ends the incarnation. It cancels the context and timers and discards the
// internal queue. Later worker results are dropped.
func (c *core) halt() {
	c.mb.mu.Lock()
	backoff := c.backoff
	c.backoff = nil
	inc := c.inc
	var cancel context.CancelFunc
	var inner []item
	if inc != nil && !inc.ended {
		cancel = inc.finish()
		inner = c.mb.clearInternal()
	}
	c.mb.mu.Unlock()
	if backoff != nil {
		backoff.Stop()
	}
	if cancel != nil {
		cancel()
	}
	c.discard(inner)
}

// lost disposes of a queued message that will not be handled.
func (c *core) lost(msg any) {
	c.kind.lost.Add(1)
	if a, ok := msg.(*askEnvelope); ok {
		a.fail(ErrStopped)
		msg = a.msg
	}
	defer func() {
		if v := recover(); v != nil {
			err := newPanicError(v)
			c.logger().Error("actor panicked in its lost hook", failureAttrs(err)...)
		}
	}()
	c.hooks.lost(msg)
}

// discard disposes of internal items that will not be handled.
func (c *core) discard(items []item) {
	for _, it := range items {
		if s, ok := it.msg.(*spawn); ok {
			s.reply <- ErrStopped
			continue
		}
		c.kind.stale.Add(1)
		if it.err != nil {
			c.logger().Warn("worker failed after its actor stopped or restarted", failureAttrs(it.err)...)
		}
	}
}

// crashed handles a panic or Goexit that reached the mailbox loop.
func (c *core) crashed(err error) {
	if c.group != nil {
		c.logger().Error("supervisor failed", failureAttrs(err)...)
		return
	}
	c.fail(err)
	c.mb.current = item{}
}
