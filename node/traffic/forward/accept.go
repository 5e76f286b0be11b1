//go:build linux

package forward

import (
	"context"
	"errors"
	"net"
	"os"
	"runtime"
	"time"

	"trivet/internal/runtime/panics"
	"trivet/internal/runtime/progress"
	"trivet/internal/sys/sockutil"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
	"trivet/node/traffic/steal"
	"trivet/tunnel"
)

const (
	// acceptRetryDelay is the pause while the process is out of memory or file descriptors,
	// which is also the cause of most errors of Accept.
	acceptRetryDelay = 50 * time.Millisecond
	// queueDrainTimeout is how long an accept queue must stay empty to count as
	// drained.
	queueDrainTimeout = 20 * time.Millisecond
	// acceptBatch is the number of connections after which the loop lets their workers
	// run. Otherwise a burst could queue enough goroutines to delay the heartbeat.
	acceptBatch = 32
)

// nextPoll returns the time until which a loop may block before it checks its context. All loops and
// the heartbeat share these times, so that an idle process wakes only once for them.
func nextPoll() time.Time { return time.Now().Add(tick.Until(steal.HeartbeatInterval)) }

// deadliner is a listener whose Accept can time out.
type deadliner interface{ SetDeadline(time.Time) error }

// An acceptor accepts stolen connections from a pod's listener.
type acceptor struct {
	pod       *Pod
	forwarder *Forwarder
	accepted  int
}

// AcceptLoop returns a function that serves pod's stolen TCP connections until its
// context is done. The caller must run it once while holding a reference to pod.
func (f *Forwarder) AcceptLoop(pod *Pod) func(context.Context) {
	pod.loops.Add(1)
	return (&acceptor{pod: pod, forwarder: f}).run
}

// run accepts connections until ctx is done. It then disarms the pod and drains the
// accept queue, which no other process would serve.
func (a *acceptor) run(ctx context.Context) {
	defer a.pod.loops.Done()
	ln := a.pod.Backend.Listener()
	waker, canWake := ln.(deadliner)
	if !canWake {
		// Closing the listener passes queued connections to the application.
		stop := context.AfterFunc(ctx, func() { ln.Close() })
		defer stop()
	}
	for ctx.Err() == nil {
		if canWake {
			_ = waker.SetDeadline(nextPoll())
		}
		conn, err := ln.Accept()
		switch {
		case err == nil:
			a.dispatch(ctx, conn)
		case errors.Is(err, steal.ErrNotStolen):
			// The backend has reset it.
		case errors.Is(err, net.ErrClosed):
			return
		case errors.Is(err, os.ErrDeadlineExceeded):
			// The deadline only serves to notice that ctx is done.
		default:
			a.pod.Logger.Warn("accept failed; retrying", "err", err)
			_ = retry.Sleep(ctx, acceptRetryDelay) // the loop checks ctx
		}
	}
	if a.pod.yielded.Load() {
		return // another process serves the pod now
	}
	if err := steal.DisarmAll(a.pod.Backend); err != nil {
		a.pod.Logger.Error("failed to disarm pod", "err", err)
	}
	if canWake {
		a.drain(ctx, ln, waker)
	}
}

// drain accepts connections until the queue is empty.
func (a *acceptor) drain(ctx context.Context, ln net.Listener, waker deadliner) {
	for {
		_ = waker.SetDeadline(time.Now().Add(queueDrainTimeout))
		conn, err := ln.Accept()
		// Anyone can add such connections, so they do not extend the deadline.
		for errors.Is(err, steal.ErrNotStolen) {
			conn, err = ln.Accept()
		}
		if err != nil {
			return
		}
		a.dispatch(ctx, conn)
	}
}

// dispatch passes conn to the forwarder. It waits until the process can serve conn, which leaves further
// callers in the listen backlog. Such callers are few, because the pod's ports are bypassed by then.
func (a *acceptor) dispatch(ctx context.Context, conn net.Conn) {
	for a.tryDispatch(ctx, conn) {
		_ = retry.Sleep(ctx, acceptRetryDelay) // tryDispatch checks ctx
	}
	a.accepted++
	if a.accepted%acceptBatch == 0 {
		runtime.Gosched()
	}
}

// tryDispatch takes ownership of conn, unless that must wait for room.
func (a *acceptor) tryDispatch(ctx context.Context, conn net.Conn) (mustWait bool) {
	defer progress.Watch().End()
	if !a.pod.Acquire() {
		tunnel.Reset(conn) // unreachable: the agent holds a reference while this loop runs
		return false
	}
	s := inbound{conn: steal.Unwrap(conn), protocol: steal.TCP, dst: steal.OriginalDst(conn), pod: a.pod, accepted: time.Now()}
	defer panics.Recover(func(error) {
		a.pod.health.NotePanic()
		a.forwarder.drop(s, reasonInternal)
	})
	sockutil.Unguard(s.conn) // a mover may need the socket's one filter
	tunnel.LimitUnsent(s.conn)
	switch admitted := a.admit(&s); {
	case admitted:
		s.place = a.pod.Admission.reserve(s.dst.Port())
		a.forwarder.enqueue(s)
	case a.pod.Probes.IsAnswering() || a.pod.yielded.Load() || ctx.Err() != nil:
		// The ports of a paused container stay armed, and its probes may be in the backlog.
		a.forwarder.drop(s, reasonOverloaded)
	default:
		a.pod.Release()
		return true
	}
	return false
}

// admit reports whether the process can serve s now.
func (a *acceptor) admit(s *inbound) bool {
	_ = sockutil.WithFD(s.conn, func(fd int) error { // it fails only for a connection without a descriptor
		a.forwarder.cfg.Health.NoteDescriptor(fd)
		return nil
	})
	return a.forwarder.cfg.Health.Measure().Exhausted == "" || s.takeProbeSlot()
}
