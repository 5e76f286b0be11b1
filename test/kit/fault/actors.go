package fault

// An Actor is a kind of actor in a kind of process: "server", or a node's "traffic", "modules" or "debug".
type Actor struct{ Process, Kind string }

// Actors lists all kinds of actor. A test in package rules compares it with the source.
var Actors = []Actor{
	{"server", "leader"},
	{"server", "projector"},
	{"server", "janitor"},
	{"server", "agent"},
	{"server", "node"},
	{"server", "intercept"},
	{"server", "module"},
	{"server", "question"},
	{"traffic", "forwarder"},
	{"traffic", "reconciler"},
	{"traffic", "agent"},
	{"traffic", "workloads"},
	{"traffic", "control"},
	{"traffic", "leases"},
	{"traffic", "podapi"},
	{"traffic", "native"},
	{"traffic", "handover"},
	{"modules", "module"},
	{"modules", "preflight"},
	{"modules", "profiler"},
	{"debug", "trace"},
	{"debug", "image-load"},
}

// An Effect is what an [ActorFault] does.
type Effect string

// The effects.
const (
	// Crash panics in the actor, before its behavior sees the message.
	Crash Effect = "crash"
	// CrashWorker panics in a new worker of the actor.
	CrashWorker Effect = "crash-worker"
	// Block blocks the actor forever.
	Block Effect = "block"
	// StickWorker starts a worker that never returns, and then crashes the actor.
	StickWorker Effect = "stick-worker"
)

// An ActorFault is a bug in one kind of actor.
type ActorFault struct {
	Actor
	Effect Effect
	// Message, if positive, delays the fault until the process's actors of this kind get their n-th
	// message from now. Otherwise it hits at once, or when such an actor starts.
	Message int
	// Repeat makes it hit on every later occasion too, also in a new process. Otherwise it hits
	// once among all processes that share the fault file.
	Repeat bool
	// Marker is the path of a file that the first hit creates. It must not exist yet.
	Marker string
}

// actorHooks is added to package actor.
const actorHooks = `package actor

import (
	"context"

	"trivet/test/kit/fault"
)

// An interruption is a message that lets a fault hit an idle actor.
type interruption struct{}

func (c *core) interrupt(kind string) {
	c.mb.mu.Lock()
	inc := c.inc
	c.mb.mu.Unlock()
	if inc != nil && c.kind.name == kind {
		c.mb.postResult(item{msg: interruption{}, inc: inc})
	}
	_, children := c.describe()
	for _, child := range children {
		child.interrupt(kind)
	}
}

func (c *core) injectFault(msg any) (interrupted bool) {
	_, interrupted = msg.(interruption)
	fault.InActor(c.kind.name, !interrupted, func(work func()) {
		c.inc.startWorker("probe", func(context.Context) any { work(); return nil })
	})
	return interrupted
}
`
