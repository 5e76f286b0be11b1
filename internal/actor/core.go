package actor

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync/atomic"

	"github.com/asynkron/protoactor-go/actor"

	"trivet/internal/runtime/panics"
)

// Reason indicates why Behavior.Stop is called.
type Reason uint8

const (
	// ReasonStopped means that the actor or an ancestor was asked to stop.
	ReasonStopped Reason = iota
	// ReasonRestarting means that this incarnation failed and is being replaced.
	ReasonRestarting
	// ReasonFailed means that the actor exceeded its restart limit, and will not start again.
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
//
// An actor is in one of five states:
//
//   - Running: messages are delivered. A failure makes it restarting.
//   - Restarting (mb.failed): messages are queued. It runs again once the failed incarnation has
//     ended and the backoff is over.
//   - Quarantined (mb.failed and mb.quarantined): like restarting, but messages are rejected.
//   - Stopping (mb.stopping): messages are rejected. A Stop leads here from any state above. It
//     comes from a Ref, from a parent that stops or restarts, or from the supervisor if no restart
//     is left.
//   - Ended (ended): the last incarnation has ended. This state is final.
//
// Every incarnation ends in the same steps, whatever the cause:
//
//  1. halt cancels its context and timers, and drops its pending results.
//  2. Its workers return. The mailbox holds back the Restart or Stop until then.
//  3. The library stops its children.
//  4. callStop runs its deferred functions and then Behavior.Stop.
//
// Only then does the next one start or done close, so two incarnations never overlap.
type core struct {
	mb     mailbox
	hooks  hooks
	system *System
	parent *core // nil for the root
	name   string
	kind   *counters
	policy RestartPolicy // unused for a group
	group  *groupState   // nil for an actor
	// These are as in Spec, and may be nil.
	workerPanicked func(worker string) any
	fallback       func(context.Context)

	// inCall is set while Start or Handle runs.
	inCall atomic.Bool
	// startedWorker is set if the current call of Handle has started a worker. It is accessed only
	// on the mailbox goroutine.
	startedWorker bool

	// failures holds at most policy.Intensity times. Only the parent accesses it, in HandleFailure.
	failures history

	// mb.mu guards the fields below.

	inc           *incarnation  // the latest; nil before the first Start
	backoff       stopper       // the timer of the latest restart; never armed once mb.stopping is set
	restart       restartPlan   // the supervisor's answer to the latest failure
	cleaning      bool          // deferred functions are running
	hung          bool          // set and cleared by the watchdog
	hungSteps     []*step       // oldest first
	cause         error         // the failure that stopped the actor; constant once mb.stopping is set
	stopRequested bool          // requestStop was called; mb.stopping may lag behind
	ended         bool          // implies mb.stopping and mb.workers == 0
	done          chan struct{} // created lazily; closed if and only if ended
	tree          treeState
}

var _ actor.Actor = (*core)(nil)

func newCore(system *System, parent *core, name, kind string, capacity int) *core {
	c := &core{system: system, parent: parent, name: name, kind: system.counters(kind)}
	c.mb = mailbox{owner: c, kind: c.kind, capacity: capacity}
	if system.watchdog != nil {
		c.mb.watch = newWatch(c)
	}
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
		if c.inc == nil {
			c.startIncarnation()
		} else {
			c.awaitRestart()
		}
	case wakeSignal:
		c.recordRestart()
		c.startIncarnation()
	case *actor.Stopped:
		c.terminate()
	}
}

// startIncarnation starts a new behavior, unless the actor is stopping.
func (c *core) startIncarnation() {
	c.mb.mu.Lock()
	c.mb.failed, c.mb.quarantined = false, false
	c.mb.mu.Unlock()
	inc := c.newIncarnation()
	if inc.hasEnded() {
		return
	}
	if err := c.call(func() error { return c.hooks.start(inc) }); err != nil {
		c.fail(fmt.Errorf("start: %w", err))
	}
}

// newIncarnation replaces c.inc. The result has already ended if the actor is stopping.
func (c *core) newIncarnation() *incarnation {
	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	c.inc = &incarnation{core: c, state: StateRunning, ended: c.mb.stopping}
	return c.inc
}

// awaitRestart stops the failed behavior, whose workers and children have exited, and schedules
// the next. Stopping comes first, so that the behavior holds no resource or reply during the backoff.
func (c *core) awaitRestart() {
	if c.isStopping() {
		return // terminate stops the behavior
	}
	c.callStop(ReasonRestarting)
	c.mb.mu.Lock()
	plan := c.restart
	c.mb.mu.Unlock()
	if plan.quarantine {
		c.enterQuarantine()
	}

	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	if c.mb.stopping {
		return
	}
	c.backoff = c.system.exec.AfterFunc(max(plan.at-c.system.exec.Elapsed(), 0), func() {
		c.halt() // cancels the fallback
		c.mb.PostSystemMessage(wakeSignal{})
	})
}

// enterQuarantine rejects all messages, and runs the fallback as the only worker of an
// incarnation without a behavior.
func (c *core) enterQuarantine() {
	c.mb.reject(&c.mb.quarantined)
	c.mb.drain()
	if c.fallback == nil {
		return
	}
	c.newIncarnation().startWorker("fallback", func(ctx context.Context) any {
		c.fallback(ctx)
		return nil
	})
}

// deliver handles mb.current.
func (c *core) deliver() {
	it := c.mb.current
	c.startedWorker = false
	if it.err != nil { // a worker panicked or called Goexit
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
			err = panics.NewError(v)
		}
	}()
	c.runNonblocking(func() { err = f() })
	return err
}

// runNonblocking runs a method of the behavior. Tests verify that it does not block.
func (c *core) runNonblocking(method func()) {
	if c.group == nil {
		c.system.runBehavior(method)
		return
	}
	method()
}

// fail ends the incarnation and reports err to the supervisor. It runs on the
// mailbox goroutine.
func (c *core) fail(err error) {
	c.recordFailure(err)
	c.disposeCurrent(err)
	c.mb.mu.Lock()
	// The supervisor has already chosen to stop or restart c, and must not be asked again.
	decided := c.mb.stopping || (c.inc != nil && c.inc.ended)
	if !decided {
		// The behavior's state may be corrupt, so the queued messages wait for its successor.
		c.mb.failed = true
	}
	c.mb.mu.Unlock()
	if decided {
		c.logger().Warn("actor failed while stopping or restarting", panics.Attrs(err)...)
		return
	}
	c.halt() // now, so that the workers wind down during the backoff
	c.mb.invoker.EscalateFailure(&failure{child: c, err: err}, nil)
}

// disposeCurrent disposes of the message on which the actor has failed, if there is one. It is not
// redelivered, because it may be the cause.
func (c *core) disposeCurrent(err error) {
	it := c.mb.current
	if a, ok := it.msg.(*askEnvelope); ok {
		a.fail(fmt.Errorf("%w: %w", ErrFailed, err))
	}
	if it.external && !c.startedWorker {
		c.lost(it.msg, ErrFailed)
	}
}

// terminate runs the Stop hook and marks the actor as done.
func (c *core) terminate() {
	c.mb.mu.Lock()
	reason := ReasonStopped
	if c.cause != nil {
		reason = ReasonFailed
	}
	c.mb.mu.Unlock()
	if c.inc != nil {
		c.callStop(reason)
	}
	// done closes last, so that whoever waits for it finds the resources released and the actor
	// gone from the counters and the tree.
	c.unregister()
	c.mb.mu.Lock()
	c.ended = true
	if c.done != nil {
		close(c.done)
	}
	c.mb.mu.Unlock()
}

// callStop runs the incarnation's deferred functions and then the Stop hook. A second call runs neither.
func (c *core) callStop(r Reason) {
	c.setCleaning(true)
	for _, f := range slices.Backward(c.inc.deferred) {
		c.contain(r, f)
	}
	c.inc.deferred = nil
	c.setCleaning(false)
	c.contain(r, func() { c.runNonblocking(func() { c.hooks.stop(r) }) })
}

func (c *core) setCleaning(cleaning bool) {
	c.mb.mu.Lock()
	defer c.mb.mu.Unlock()
	c.cleaning = cleaning
}

// contain runs a step of callStop. If a panic or Goexit reached the library, it would
// restart a stopping actor or leave the parent waiting forever. Containing Goexit
// requires a separate goroutine.
func (c *core) contain(r Reason, step func()) {
	c.system.exec.Isolate(func() {
		if err := panics.Catch(step); err != nil {
			c.logger().Error("actor panicked in its stop hook", append(panics.Attrs(err), "reason", r.String())...)
		}
	})
}

// halt ends the incarnation. It cancels the context and timers and discards the
// internal queue. Later worker results are dropped. It also cancels a pending restart. It may be
// called repeatedly and from any goroutine.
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

// lost disposes of a message that will not be handled. A waiting sender gets cause.
func (c *core) lost(msg any, cause error) {
	c.kind.lost.Add(1)
	if a, ok := msg.(*askEnvelope); ok {
		a.fail(cause)
		msg = a.msg
	}
	if err := panics.Catch(func() { c.hooks.lost(msg) }); err != nil {
		c.logger().Error("actor panicked in its lost hook", panics.Attrs(err)...)
	}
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
			c.logger().Warn("worker failed after its actor stopped or restarted", panics.Attrs(it.err)...)
		}
	}
}

// crashed handles a panic or Goexit that reached the mailbox loop.
func (c *core) crashed(err error) {
	if c.group != nil {
		c.logger().Error("supervisor failed", panics.Attrs(err)...)
		return
	}
	c.fail(err)
	c.mb.current = item{}
}
