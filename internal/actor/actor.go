package actor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/asynkron/protoactor-go/actor"
)

// DefaultCapacity is the default mailbox capacity, sized for a burst of
// notifications and calls to a single entity.
const DefaultCapacity = 64

// A Behavior implements an actor. Each incarnation gets a new one from Spec.New.
// The runtime calls one method at a time, not always on the same goroutine.
//
// M is usually a sealed interface with one type per message.
type Behavior[M any] interface {
	// Start is called once, before any message. Returning an error fails the actor.
	Start(*Ctx[M]) error
	// Handle is called for each message. Returning an error fails the actor, so it
	// should not be used to reject a request. The message is not redelivered; see Spec.Lost.
	Handle(*Ctx[M], M) error
	// Stop releases the resources acquired by Start and Handle. It is called once,
	// after all workers and children have exited, even if Start failed. By then the
	// context is canceled, and Go, After and Spawn have no effect. A panic in Stop is
	// logged and ignored. Stop is not called if Start never was.
	Stop(*Ctx[M], Reason)
}

// A Kind groups the actors that share an implementation. It labels metrics, so its values
// must be constants. The chaos tests require an entry for each in package fault.
type Kind string

// A Spec describes an actor to spawn.
type Spec[M any] struct {
	// Name is the last element of the actor's dotted name. It is required but need
	// not be unique.
	Name string
	// Kind defaults to "actor".
	Kind Kind
	// Capacity is the mailbox size in messages. The default is DefaultCapacity. Slots
	// are allocated on demand and take 16 bytes each.
	Capacity int
	// Lost, if set, releases what a message owns. It is called on the actor's goroutine for each
	// message that is still queued when the actor stops or is quarantined. It is also called for the
	// message on which the actor fails, unless Handle had started a worker, which then owns it.
	Lost func(M)
	// Restart controls how failures are handled.
	Restart RestartPolicy
	// Fallback, if set, runs in place of the actor during each quarantine, and never at the same time
	// as an incarnation. It may block until its context is canceled.
	Fallback func(context.Context)
	// WorkerPanicked, if set, keeps a worker's panic from failing the actor and its other workers.
	// The panic is reported, and Handle receives the message that this returns for the worker's name.
	WorkerPanicked func(worker string) M
	// New returns the behavior for each incarnation. It is required.
	New func() Behavior[M]
}

// A Parent supervises actors. It is a *System, a *Group, or an actor's *Ctx.
// Children stop before their parent stops or restarts.
type Parent interface {
	// node returns the parent's core.
	node() *core
	// adopt spawns child under the parent.
	adopt(child *core) error
}

// Spawn starts an actor without waiting for its Start method. It fails if spec is
// invalid, or with ErrStopped if the parent is stopping. If parent is a *Ctx, Spawn
// must be called from that actor's Start or Handle method.
func Spawn[M any](parent Parent, spec Spec[M]) (Ref[M], error) {
	switch {
	case spec.Name == "":
		return Ref[M]{}, errors.New("spawn actor: Spec.Name is empty")
	case spec.New == nil:
		return Ref[M]{}, fmt.Errorf("spawn %s: Spec.New is nil", spec.Name)
	case spec.Restart.OnExceed == 0:
		return Ref[M]{}, fmt.Errorf("spawn %s: Spec.Restart.OnExceed is not set", spec.Name)
	}
	spec.Kind = cmp.Or(spec.Kind, "actor")
	if spec.Capacity <= 0 {
		spec.Capacity = DefaultCapacity
	}
	p := parent.node()
	c := &cell[M]{
		core:     newCore(p.system, p, spec.Name, string(spec.Kind), spec.Capacity),
		newFunc:  spec.New,
		lostFunc: spec.Lost,
	}
	c.core.hooks = c
	c.core.policy = spec.Restart.withDefaults()
	c.core.fallback = spec.Fallback
	if replace := spec.WorkerPanicked; replace != nil {
		c.core.workerPanicked = func(worker string) any { return replace(worker) }
	}
	if err := spawnChild(parent, c.core); err != nil {
		return Ref[M]{}, err
	}
	return Ref[M]{c}, nil
}

func spawnChild(parent Parent, child *core) error {
	child.register()
	if err := parent.adopt(child); err != nil {
		child.unregister()
		return fmt.Errorf("spawn %s: %w", child.path(), err)
	}
	return nil
}

// spawnWith starts c as a child of the actor that owns ctx. It must run on that
// actor's goroutine.
func (c *core) spawnWith(ctx actor.SpawnerContext) error {
	// The library requires unique names, but Spec.Name may repeat.
	id := c.system.library.ProcessRegistry.NextId()
	_, err := ctx.SpawnNamed(c.props(), id)
	return err
}

// cell is the typed part of an actor.
type cell[M any] struct {
	*core
	newFunc  func() Behavior[M]
	lostFunc func(M)

	behavior Behavior[M]
	ctx      *Ctx[M]
}

func (c *cell[M]) start(inc *incarnation) error {
	c.ctx = &Ctx[M]{cell: c, inc: inc}
	c.behavior = c.newFunc()
	if c.behavior == nil {
		return errors.New("Spec.New returned nil")
	}
	return c.behavior.Start(c.ctx)
}

func (c *cell[M]) handle(msg any) error {
	m, _ := msg.(M) // a nil message becomes the zero M
	return c.behavior.Handle(c.ctx, m)
}

func (c *cell[M]) stop(r Reason) {
	if r != ReasonRestarting {
		// The library's list of children keeps a stale pointer to the actor until it is overwritten.
		c.newFunc, c.fallback = nil, nil
	}
	if c.behavior != nil {
		b := c.behavior
		c.behavior = nil
		b.Stop(c.ctx, r)
	}
}

func (c *cell[M]) lost(msg any) {
	if c.lostFunc != nil {
		m, _ := msg.(M)
		c.lostFunc(m)
	}
}

// Ctx gives a Behavior access to its actor. It belongs to one incarnation; after
// that ends, Go and After have no effect and Spawn fails.
type Ctx[M any] struct {
	cell *cell[M]
	inc  *incarnation
	log  atomic.Pointer[slog.Logger]
}

// Self returns the actor's Ref, which is stable across restarts.
func (c *Ctx[M]) Self() Ref[M] { return Ref[M]{c.cell} }

// Name returns the dotted name.
func (c *Ctx[M]) Name() string { return c.cell.path() }

// Context returns a context that is canceled when the incarnation fails or the
// actor is asked to stop. Push and Ask reject it because an actor must not block.
// Workers should use the context passed to them instead.
func (c *Ctx[M]) Context() context.Context {
	_, inside := c.inc.contexts()
	return inside
}

// Logger returns the system's logger with the actor's name.
func (c *Ctx[M]) Logger() *slog.Logger {
	if l := c.log.Load(); l != nil {
		return l
	}
	l := c.cell.logger()
	c.log.Store(l)
	return l
}

// Go runs f in a worker goroutine and delivers its result to Handle, even if the
// mailbox is full. If the incarnation ends first, ctx is canceled, the restart or
// stop waits for f, and the result is dropped and counted. A panic in f fails the
// actor, unless Spec.WorkerPanicked is set. The name appears in logs.
//
// ctx is also canceled when f returns, or has worked for 15 seconds. If f then does not return within
// 5 seconds, the actor is hung. Pauses of the process do not count, nor does [AllowStall].
//
// The runtime does not limit the number of workers; the actor must.
func (c *Ctx[M]) Go(name string, f func(ctx context.Context) M) {
	c.GoUntilStopped(name, func(ctx context.Context) M {
		ctx, end := Step(ctx, name)
		defer end()
		return f(ctx)
	})
}

// GoUntilStopped is like Go for a worker that may run for any time. Something else must notice
// if it hangs: a [Step] for each event, or a watch of its outcome.
func (c *Ctx[M]) GoUntilStopped(name string, f func(ctx context.Context) M) {
	c.cell.startedWorker = true
	c.inc.startWorker(name, func(ctx context.Context) any { return f(ctx) })
}

// After delivers m to Handle after d, even when the mailbox is full, unless
// the timer is stopped or the incarnation ends first.
func (c *Ctx[M]) After(d time.Duration, m M) *Timer { return c.inc.after(d, m) }

// Defer registers f to release the resources that the workers acquire, however the incarnation
// ends. It is called once, after all workers and children have exited and before
// Stop, so it may use values that a worker stored even if the worker's result was dropped.
// Unlike Stop, f may block, which delays the restart or stop as a worker would. A
// panic in f is logged and ignored. Functions run in reverse order of registration.
func (c *Ctx[M]) Defer(f func()) { c.inc.deferred = append(c.inc.deferred, f) }

// SetState sets the state that [System.Snapshot] reports for this incarnation until
// it fails or stops. The initial state is StateRunning.
func (c *Ctx[M]) SetState(s State) {
	c.cell.mb.mu.Lock()
	defer c.cell.mb.mu.Unlock()
	c.inc.state = s
}

// StopSelf stops the actor after the current message. Queued messages go to
// Spec.Lost.
func (c *Ctx[M]) StopSelf() { c.cell.requestStop() }

func (c *Ctx[M]) node() *core { return c.cell.core }

func (c *Ctx[M]) adopt(child *core) error {
	if !c.cell.inCall.Load() {
		return ErrOutsideActor
	}
	if c.inc.hasEnded() {
		return ErrStopped
	}
	return child.spawnWith(c.cell.mb.invoker.(actor.SpawnerContext))
}
