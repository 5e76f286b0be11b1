// Package actor is a typed actor runtime built on protoactor-go. No other package
// imports that library.
//
// It provides bounded mailboxes, supervision, worker goroutines and timers. Actors
// are local to the process and reachable only through a [Ref]; names are for
// diagnostics. An incarnation is one run of an actor, from Start until it fails or
// stops. Its state does not survive a restart.
//
// # Messages
//
// [Ref.Offer] never blocks: it accepts the message or returns an error. Every
// accepted message is either handled once, or counted and passed to
// Spec.Lost. Worker results and timer ticks use a separate internal queue, bounded
// by the work that the actor has started. They arrive even if the mailbox is full,
// and alternate with external messages.
//
// # Failure
//
// An error or panic in Start or Handle, or a panic in a worker, fails the actor.
// The incarnation's context and timers are canceled, and outstanding worker results
// are dropped. Once the backoff has elapsed and all workers have returned, a new
// [Behavior] takes over the same mailbox and Ref.
//
// Every [RestartPolicy] says what happens when the restarts are used up: the actor is set aside
// and tried again later ([Quarantine]), fails its parent ([Escalate]), or fails the call that it
// serves ([FailOwner]). A [Group] escalates when too many of its children are quarantined.
// Failures that reach the root are passed to Options.OnEscalate.
//
// An actor is hung if it stays in one call, or waits for a worker which ignores its canceled context.
// That context has a bound, unless the worker is declared with [Ctx.GoUntilStopped]. A watchdog logs the
// stacks of a hung actor and calls Options.OnHung.
//
// # Concurrency
//
// An actor's Start, Handle and Stop calls are serialized. They must not block on
// I/O or on other actors; blocking work belongs in a worker ([Ctx.Go]), and blocking
// clean-up in [Ctx.Defer]. Ref, Group, System, Reply and Timer are safe for
// concurrent use, as are the Self, Name, Logger and Context methods of Ctx. The other
// Ctx methods may be called only from Start and Handle.
//
// An idle actor uses no goroutine. A worker that ignores its context delays the
// restart or stop of its actor and of all ancestors.
//
// # Observability and testing
//
// [System.Snapshot] returns the live supervision tree, [System.Problems] the recent failures,
// and [System.Collector] metrics. In profiles, the label "actor" marks actors and their workers.
//
// In every test binary, an actor that blocks in Start, Handle or Stop fails the run
// and its stack is printed; see test/kit/strict. So does one in a daemon that the
// test harness has started.
//
// A [Stepper] runs a system deterministically for simulations. The runtime also
// works in a testing/synctest bubble, where synctest.Wait returns once every actor
// is idle.
package actor
