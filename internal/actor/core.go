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
	"trivet/internal/panics"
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
//
// An actor is in one of four states:
//
//   - Running: messages are delivered. A failure makes it restarting.
//   - Restarting (mb.suspended): messages are queued. It runs again once the backoff is over and
//     the failed incarnation has ended.
//   - Stopping (mb.stopping): messages are rejected. A Stop leads here from either state above. It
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

	// inCall is set while Start or Handle runs.
	inCall atomic.Bool
	// started is set once hooks.start has been called, so hooks.stop must be too. It implies
	// inc != nil, and is accessed only on the mailbox goroutine.
	started bool

	// failures holds at most policy.Intensity times. Only the parent accesses it, in HandleFailure.
	failures history

	// mb.mu guards the fields below.

	inc           *incarnation  // the latest; nil before the first Start
	backoff       stopper       // the timer of the latest restart; never armed once mb.stopping is set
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
		return // terminate stops the previous behavior
	}
	if c.started {
		// This is the first call after the children of the failed incarnation have stopped.
		c.recordRestart()
		c.callStop(ReasonRestarting)
	}
	inc := &incarnation{core: c, state: StateRunning}
	c.mb.mu.Lock()
	inc.ended = c.mb.stopping // a Stop may have been posted since the check above
	c.inc = inc
	c.mb.mu.Unlock()
	c.started = true // before the call, because a Start that fails may have acquired resources
	if err := c.call(func() error { return c.hooks.start(inc) }); err != nil {
		c.fail(fmt.Errorf("start: %w", err))
	}
}

// deliver handles mb.current.
func (c *core) deliver() {
	it := c.mb.current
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
	// The message is not redelivered, so its sender would wait in vain.
	if a, ok := c.mb.current.msg.(*askEnvelope); ok {
		a.fail(fmt.Errorf("%w: %w", ErrFailed, err))
	}
	c.mb.mu.Lock()
	// The supervisor has already chosen to stop or restart c, and must not be asked again.
	decided := c.mb.stopping || (c.inc != nil && c.inc.ended)
	if !decided {
		// The behavior's state may be corrupt, so the queued messages wait for its successor.
		c.mb.suspended = true
	}
	c.mb.mu.Unlock()
	if decided {
		c.logger().Warn("actor failed while stopping or restarting", panics.Attrs(err)...)
		return
	}
	c.halt() // now, so that the workers wind down during the backoff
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

// lost disposes of a queued message that will not be handled.
func (c *core) lost(msg any) {
	c.kind.lost.Add(1)
	if a, ok := msg.(*askEnvelope); ok {
		a.fail(ErrStopped)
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
