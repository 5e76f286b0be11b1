//go:build linux

package forward

import (
	"context"
	"errors"
	"net"
	"runtime"
	"time"

	"trivet/internal/runtime/panics"
	"trivet/internal/runtime/progress"
	"trivet/internal/sys/sockutil"
	"trivet/internal/timing/retry"
	"trivet/node/traffic/heartbeat"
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

// deadliner is a listener whose Accept can time out.
type deadliner interface{ SetDeadline(time.Time) error }

// An acceptor accepts stolen connections from a pod's listener.
type acceptor struct {
	pod       *Pod
	forwarder *Forwarder
	heartbeat *heartbeat.Monitor
	accepted  int
}

// AcceptLoop returns a function that serves pod's stolen TCP connections until its
// context is done. The caller must run it once while holding a reference to pod.
func (f *Forwarder) AcceptLoop(pod *Pod, hb *heartbeat.Monitor) func(context.Context) {
	pod.loops.Add(1)
	return (&acceptor{pod: pod, forwarder: f, heartbeat: hb}).run
}

// run accepts connections until ctx is done. It then disarms the pod and drains the
// accept queue, which no other process would serve.
func (a *acceptor) run(ctx context.Context) {
	defer a.pod.loops.Done()
	loop := a.heartbeat.Register(a.pod.name)
	defer loop.Unregister()
	ln := a.pod.Backend.Listener()
	waker, canWake := ln.(deadliner)
	if !canWake {
		// Closing the listener passes queued connections to the application.
		stop := context.AfterFunc(ctx, func() { ln.Close() })
		defer stop()
	}
	for ctx.Err() == nil {
		if canWake {
			_ = waker.SetDeadline(heartbeat.NextPoll())
		}
		// A pod can prolong Accept past its deadline, which must not hold back the heartbeat of all.
		loop.Waiting()
		conn, err := a.accept(ln)
		loop.Alive()
		switch {
		case err == nil:
			a.dispatch(ctx, conn, loop)
		case errors.Is(err, steal.ErrNotStolen):
			// The backend has reset it.
		case errors.Is(err, net.ErrClosed):
			return
		case isTimeout(err):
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
		a.drain(ctx, ln, waker, loop)
	}
}

// A watchedListener does work of its own on each connection, which can hang.
type watchedListener interface {
	AcceptWatched(*progress.Task) (net.Conn, error)
}

func (a *acceptor) accept(ln net.Listener) (net.Conn, error) {
	watched, ok := ln.(watchedListener)
	if !ok {
		return ln.Accept()
	}
	task := a.forwarder.cfg.Progress.Start()
	defer task.Stop()
	return watched.AcceptWatched(task)
}

// drain accepts connections until the queue is empty.
func (a *acceptor) drain(ctx context.Context, ln net.Listener, waker deadliner, loop *heartbeat.Loop) {
	for {
		loop.Waiting()
		_ = waker.SetDeadline(time.Now().Add(queueDrainTimeout))
		conn, err := ln.Accept()
		// Anyone can add such connections, so they do not extend the deadline.
		for errors.Is(err, steal.ErrNotStolen) {
			conn, err = ln.Accept()
		}
		loop.Alive()
		if err != nil {
			return
		}
		a.dispatch(ctx, conn, loop)
	}
}

// dispatch passes conn to the forwarder.
func (a *acceptor) dispatch(ctx context.Context, conn net.Conn, loop *heartbeat.Loop) {
	if !a.pod.Acquire() {
		tunnel.Reset(conn) // unreachable: the agent holds a reference while this loop runs
		return
	}
	s := inbound{conn: steal.Unwrap(conn), protocol: steal.TCP, dst: steal.OriginalDst(conn), pod: a.pod}
	defer panics.Recover(func(error) {
		a.pod.recordPanic()
		a.forwarder.drop(s, reasonInternal)
	})
	sockutil.Unguard(s.conn) // a mover may need the socket's one filter
	limitUnsent(s.conn)
	if !a.awaitRoom(ctx, loop, &s) {
		a.forwarder.drop(s, reasonOverloaded)
		return
	}
	s.accepted = time.Now()
	a.forwarder.enqueue(s)
	a.accepted++
	if a.accepted%acceptBatch == 0 {
		runtime.Gosched()
	}
}

// awaitRoom waits until the process can serve s, which leaves further callers in the listen
// backlog. Such callers are few, because the pod's ports are bypassed by then. It returns false if s
// cannot wait.
func (a *acceptor) awaitRoom(ctx context.Context, loop *heartbeat.Loop, s *inbound) bool {
	if a.forwarder.checkRoom() == nil {
		return true
	}
	a.pod.signalOverload()
	for a.forwarder.isExhausted() && !s.takeProbeSlot() {
		// The ports of a paused container stay armed, and its probes may be in the backlog.
		if a.pod.Probes.IsAnswering() || a.pod.yielded.Load() || retry.Sleep(ctx, acceptRetryDelay) != nil {
			return false
		}
		loop.Alive()
	}
	return true
}

func isTimeout(err error) bool {
	var ne net.Error
	return errors.As(err, &ne) && ne.Timeout()
}
