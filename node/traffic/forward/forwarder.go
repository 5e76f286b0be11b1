//go:build linux

package forward

import (
	"cmp"
	"context"
	"log/slog"
	"math"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/actor"
	"trivet/internal/health"
	"trivet/internal/limit"
	"trivet/internal/notify"
	"trivet/internal/runtime/gostack"
	"trivet/internal/runtime/panics"
	"trivet/internal/runtime/progress"
	"trivet/internal/timing/tick"
	"trivet/node/nodehealth"
	"trivet/node/traffic/steal"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
	"trivet/tunnel/upstream"
)

// Limits that protect the node from connection floods and unresponsive clients.
const (
	// DefaultMaxHeld limits the connections per pod that wait for an upstream client.
	// Excess connections go to the application.
	DefaultMaxHeld = 1024
	// DefaultMaxAbandoned limits the matching HTTP/1 requests that stay with one client after their
	// caller has closed. A caller that gives up looks like one that half-closes, so retries against
	// a breakpoint would otherwise pile up until the node bypasses the filters of colleagues too.
	DefaultMaxAbandoned = 1024
	// DefaultHoldTimeout is how long after accept a connection may wait for a tunnel.
	DefaultHoldTimeout = 5 * time.Second
	// FlowHoldTimeout is the hold timeout for UDP. It lets the application reply
	// before a resolver retries at five seconds.
	FlowHoldTimeout = 2 * time.Second
)

// lastCallTime is the most of a drain's time that is set aside for the requests of the last HTTP/2 callers.
const lastCallTime = time.Minute

// mailboxSize bounds the connections waiting for the actor to start their workers.
const mailboxSize = 1024

// maxTasks bounds the functions passed to Go. The dialer's own limit is lower, so that
// clients normally get an error.
const maxTasks = 2 * tunnel.MaxDialed

// Config configures a Forwarder.
type Config struct {
	Registry prometheus.Registerer
	Logger   *slog.Logger
	// Carriers reaches trivet's own clients. It may be nil.
	Carriers *carrier.Node
	// Meter measures the traffic of intercepts. It may be nil.
	Meter *Meter
	// Health takes the facts about connections and pods, and says when new connections must go to the application.
	Health *nodehealth.Tracker
	// SourceLoss records the source addresses that are not preserved. It may be nil.
	SourceLoss *SourceLoss
	// MaxHeld, MaxAbandoned and HoldTimeout override the defaults if nonzero.
	MaxHeld, MaxAbandoned int
	HoldTimeout           time.Duration
	// FlowIdleTimeout closes idle UDP flows. The default is tunnel.IdleUDP.
	FlowIdleTimeout time.Duration
}

// A Forwarder owns all stolen and outbound connections of a traffic process. Each
// runs as a worker of one actor; payload never passes through the mailbox.
type Forwarder struct {
	cfg     Config
	metrics *metrics
	ref     actor.Ref[message]
	// abandoned counts toward Config.MaxAbandoned, by session ID.
	abandoned *limit.Quota[string]
	// carriesBystanders is set by noteBystander, and cleared at each tick of WatchLag.
	carriesBystanders atomic.Bool
	// dialer makes the outbound connections of all pods.
	dialer *upstream.Dialer
	// tasks counts the unfinished functions passed to Go.
	tasks atomic.Int64
	// lastCall is broadcast for [httproute.Options.LastCall].
	lastCall notify.Signal
}

// message is a message to the forwarder actor.
type message interface{ isMessage() }

// newConn starts serving a stolen connection.
type newConn struct{ inbound }

// newTask starts the function passed to Go.
type newTask struct{ run func(context.Context) }

// drainBackend waits for the connections that a backend proxies itself. It holds a
// pod reference.
type drainBackend struct{ pod *Pod }

// probeClient starts probing an upstream client that is away.
type probeClient struct{ dialer *upstreamDialer }

// probeWorker names the workers that end with probeEnded.
const probeWorker = "probe"

// probeEnded reports that a probe has finished.
type probeEnded struct{}

// workEnded reports that the worker of a connection, stream, task or draining backend has finished.
type workEnded struct{}

// drainRequest is answered when no connections are open.
type drainRequest struct{ reply actor.Reply[struct{}] }

// resetRequest resets all connections. The reply reports whether there were any.
type resetRequest struct{ reply actor.Reply[bool] }

func (resetRequest) isMessage() {}
func (newConn) isMessage()      {}
func (newTask) isMessage()      {}
func (drainBackend) isMessage() {}
func (probeClient) isMessage()  {}
func (probeEnded) isMessage()   {}
func (workEnded) isMessage()    {}
func (drainRequest) isMessage() {}

// restartPolicy is impatient, because callers wait during each restart and lose their connections to it.
var restartPolicy = actor.RestartPolicy{Min: 10 * time.Millisecond, Intensity: 2, OnExceed: actor.Escalate}

// Spawn starts a Forwarder and registers its metrics.
func Spawn(parent actor.Parent, cfg Config) (*Forwarder, error) {
	cfg.SourceLoss = cmp.Or(cfg.SourceLoss, new(SourceLoss))
	cfg.MaxHeld = cmp.Or(cfg.MaxHeld, DefaultMaxHeld)
	cfg.HoldTimeout = cmp.Or(cfg.HoldTimeout, DefaultHoldTimeout)
	cfg.FlowIdleTimeout = cmp.Or(cfg.FlowIdleTimeout, tunnel.IdleUDP)
	if cfg.Meter == nil {
		cfg.Meter = NewMeter()
	}
	f := &Forwarder{
		cfg: cfg, metrics: newMetrics(cfg.Registry, &cfg.Meter.total), dialer: new(upstream.Dialer),
		abandoned: limit.NewQuota[string](cmp.Or(cfg.MaxAbandoned, DefaultMaxAbandoned), math.MaxInt),
	}
	ref, err := actor.Spawn(parent, actor.Spec[message]{
		Name: "forwarder", Kind: "forwarder", Capacity: mailboxSize, Restart: restartPolicy,
		Lost: func(m message) {
			// These messages own resources that no worker will release.
			switch m := m.(type) {
			case newConn:
				f.drop(m.inbound, reasonStopping)
			case newStream:
				f.dropStream(m.stream, errShuttingDown)
			case newTask:
				f.dropTask(m.run)
			case drainBackend:
				m.pod.Release()
			case probeClient:
				m.dialer.pod.Routes.SetAway(m.dialer.to, false)
			}
		},
		// The workers serve different people, so the failure of one must not end the others.
		WorkerPanicked: func(worker string) message {
			if worker == probeWorker {
				return probeEnded{}
			}
			return workEnded{}
		},
		New: func() actor.Behavior[message] { return &forwarderActor{forwarder: f} },
	})
	f.ref = ref
	return f, err
}

// Watch publishes whether stolen connections get to their destinations, until ctx is done.
func (f *Forwarder) Watch(ctx context.Context) {
	var last actor.Position
	tracker := f.cfg.Health
	describe := func() string { return f.ref.DescribeHung(last).Stack }
	health.RunClock(ctx, steal.HeartbeatInterval, func(elapsed time.Duration) {
		position, advanced := f.ref.Position(), progress.Advance()
		stays := position == last && position != actor.Position{}
		last = position
		tracker.PublishWithStack(func(f *nodehealth.Facts) { f.Forwarder = nodehealth.Extend(f.Forwarder, elapsed, stays) }, describe)
		tracker.Publish(func(f *nodehealth.Facts) { f.Delivery = nodehealth.Extend(f.Delivery, elapsed, !advanced) })
	})
}

// WatchLag publishes whether traffic that matches no intercept has to wait for a CPU, until ctx is done.
func (f *Forwarder) WatchLag(ctx context.Context) {
	for ctx.Err() == nil {
		var delayed bool
		if f.carriesBystanders.Swap(false) {
			delayed = health.IsPausedWithin(ctx, steal.HeartbeatInterval)
		} else {
			_ = tick.Wait(ctx, steal.HeartbeatInterval) // an idle process wakes no more often than it must
		}
		f.cfg.Health.Publish(func(f *nodehealth.Facts) { f.CountTick(steal.HeartbeatInterval, delayed) })
	}
}

// Dialer returns the dialer shared by all outbound connections from pods.
func (f *Forwarder) Dialer() *upstream.Dialer { return f.dialer }

// enqueue takes ownership of s. The actor never blocks, so any wait for its mailbox is short.
func (f *Forwarder) enqueue(s inbound) {
	if f.ref.Push(context.Background(), newConn{s}) != nil {
		f.drop(s, reasonStopping)
	}
}

// Go runs task, which serves outbound connections, in a worker that Drain waits for and
// ResetAll and Stop cancel. It does not block. Under overload, task is called with a
// canceled context and must return at once.
func (f *Forwarder) Go(task func(context.Context)) {
	if f.tasks.Add(1) > maxTasks || f.ref.Offer(newTask{task}) != nil {
		f.dropTask(task)
	}
}

func (f *Forwarder) dropTask(task func(context.Context)) {
	f.tasks.Add(-1)
	f.metrics.dialsDropped.Inc()
	canceled, cancel := context.WithCancel(context.Background())
	cancel()
	task(canceled)
}

// drainBackend keeps a yielded pod's backend open until its own connections close.
func (f *Forwarder) drainBackend(pod *Pod) {
	if pod.Acquire() && f.ref.Offer(drainBackend{pod}) != nil {
		pod.Release()
	}
}

// drop resets a connection that has no worker.
func (f *Forwarder) drop(s inbound, cause reason) {
	tunnel.Reset(s.conn)
	s.recordMissed(cause, true)
	s.releaseSlot()
	s.pod.Release()
	f.metrics.recordOutcome(outcomeReset, cause)
}

// DismissBusy asks the HTTP/2 callers that have had no quiet moment to reconnect.
func (f *Forwarder) DismissBusy() { f.lastCall.Broadcast() }

// Drain waits until no connection is open. It calls DismissBusy shortly before the deadline of ctx.
func (f *Forwarder) Drain(ctx context.Context) error {
	if deadline, ok := ctx.Deadline(); ok {
		left := time.Until(deadline)
		defer time.AfterFunc(left-min(left/2, lastCallTime), f.DismissBusy).Stop()
	}
	_, err := actor.Ask(ctx, f.ref, func(r actor.Reply[struct{}]) message { return drainRequest{r} })
	return err
}

// ResetAll resets the open connections without waiting, and reports whether there were
// any. The Forwarder remains usable.
func (f *Forwarder) ResetAll(ctx context.Context) (bool, error) {
	return actor.Ask(ctx, f.ref, func(r actor.Reply[bool]) message { return resetRequest{r} })
}

// Stop resets all connections and waits for their workers.
func (f *Forwarder) Stop(ctx context.Context) error { return f.ref.Stop(ctx) }

// forwarderActor counts connections and starts their workers.
type forwarderActor struct {
	forwarder *Forwarder
	// working counts the workers that have yet to return workEnded. Probes are not among them,
	// because a client that is away must not delay a drain.
	working int
	// waiting is empty whenever working is zero.
	waiting []actor.Reply[struct{}]
	// epoch is canceled and replaced by a resetRequest.
	epoch context.Context
	reset context.CancelFunc
}

func (a *forwarderActor) Start(*actor.Ctx[message]) error {
	a.epoch, a.reset = context.WithCancel(context.Background())
	return nil
}

// goResettable starts a counted worker that the next resetRequest cancels.
func (a *forwarderActor) goResettable(ctx *actor.Ctx[message], name string, work func(context.Context)) {
	a.working++
	epoch := a.epoch
	ctx.GoUntilStopped(name, func(ctx context.Context) message {
		gostack.Grow8K()
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(epoch, cancel)()
		work(ctx)
		return workEnded{}
	})
}

func (a *forwarderActor) Handle(ctx *actor.Ctx[message], m message) error {
	switch m := m.(type) {
	case newConn:
		a.forwarder.metrics.open.Inc()
		a.goResettable(ctx, "connection", func(ctx context.Context) { a.forwarder.serveConn(ctx, m.inbound) })
	case newTask:
		a.goResettable(ctx, "task", func(ctx context.Context) {
			defer a.forwarder.tasks.Add(-1)
			m.run(ctx)
		})
	case drainBackend:
		a.working++
		ctx.GoUntilStopped("drain backend", func(ctx context.Context) message {
			defer m.pod.Release()
			m.pod.Backend.Drain(ctx)
			m.pod.Probes.Linger(ctx)
			return workEnded{}
		})
	case probeClient:
		ctx.GoUntilStopped(probeWorker, func(ctx context.Context) message {
			m.dialer.probe(ctx)
			return probeEnded{}
		})
	case newStream:
		a.goResettable(ctx, "stream", func(ctx context.Context) { a.forwarder.runStream(ctx, m) })
	case workEnded:
		a.working--
	case resetRequest:
		a.reset()
		// Only the connections that exist now are reset. Later connections get a new epoch.
		a.epoch, a.reset = context.WithCancel(context.Background())
		m.reply.Send(a.working > 0)
	case drainRequest:
		a.waiting = append(a.waiting, m.reply)
	}
	// Any message may have ended the last connection, or asked to drain an idle forwarder.
	if a.working == 0 {
		for _, r := range a.waiting {
			r.Send(struct{}{})
		}
		a.waiting = nil
	}
	return nil
}

func (a *forwarderActor) Stop(*actor.Ctx[message], actor.Reason) {
	for _, r := range a.waiting {
		r.Fail(actor.ErrStopped)
	}
}

// serveConn serves one connection. A panic affects only that connection.
func (f *Forwarder) serveConn(ctx context.Context, s inbound) {
	defer f.metrics.open.Dec()
	defer panics.Recover(func(error) { f.resetAfterPanic(s) })
	defer s.releaseSlot()
	c := connection{forwarder: f, inbound: s}
	f.metrics.recordOutcome(c.run(ctx))
}
