package agent

import (
	"context"
	"errors"
	"log/slog"
	"runtime/debug"
	"time"

	"trivet/internal/actor"
	"trivet/node/control"
	"trivet/node/traffic/agent/agentapi"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
)

// Limits of a process. They keep a flood of connections, or an owner that does
// not answer, from taking the node down.
const (
	// MaxOpen is how many stolen connections may be open; more are reset.
	MaxOpen = 8192
	// MaxHeld is how many of a pod may wait for a tunnel; more go to the app
	// at once.
	MaxHeld = 1024
	// HoldFor is how long one may wait, counted from when it was accepted.
	HoldFor = 5 * time.Second
	// HoldFlowFor is the same for what is sent by UDP. Resolvers ask again after
	// five seconds: the app has to have answered by then.
	HoldFlowFor = 2 * time.Second
)

// queue is how many connections may be on their way to Tunnels; the actor does
// nothing but start their workers.
const queue = 1024

// maxDials bounds the workers of connections from pods. The dialer has a lower
// limit, and says so to who asked.
const maxDials = 2 * tunnel.MaxDialled

// TunnelsConfig describes Tunnels.
type TunnelsConfig struct {
	Pool    *control.Pool
	Metrics *Metrics
	Logger  *slog.Logger
	// Carriers reach owners natively; nil: they are not used.
	Carriers *carrier.Node
	// MaxOpen, MaxHeld and HoldFor are the limits; zero means the constants of
	// these names.
	MaxOpen int
	MaxHeld int
	HoldFor time.Duration
	// IdleFlow ends what is sent by UDP when nothing moves; zero means
	// tunnel.IdleUDP.
	IdleFlow time.Duration
}

// Tunnels owns the stolen connections of a process, and those that clients make
// from its pods. Each has a worker of its actor; their bytes pass no mailbox.
type Tunnels struct {
	cfg TunnelsConfig
	ref actor.Ref[tunnelsMsg]
	// dialer makes the connections of clients, from all pods.
	dialer *tunnel.Dialer
}

// tunnelsMsg is a message to the actor behind Tunnels.
type tunnelsMsg interface{ isTunnelsMsg() }

// take starts a connection.
type take struct{ stolen }

// finish waits for the end of a pod's service, which takes no more clients.
type finish struct{ service *agentapi.Service }

// last waits for what a pod's backend still passes to the app; it is a user of the pod.
type last struct{ pod *attached }

// connEnded reports that a connection is over.
type connEnded struct{}

// dialEnded reports that a connection from a pod, or all of a service, is over.
type dialEnded struct{}

// drained asks to be told when none is open.
type drained struct{ reply actor.Reply[struct{}] }

func (take) isTunnelsMsg()      {}
func (podDial) isTunnelsMsg()   {}
func (finish) isTunnelsMsg()    {}
func (last) isTunnelsMsg()      {}
func (dialEnded) isTunnelsMsg() {}
func (connEnded) isTunnelsMsg() {}
func (drained) isTunnelsMsg()   {}

// SpawnTunnels starts the owner of connections.
func SpawnTunnels(parent actor.Parent, cfg TunnelsConfig) (*Tunnels, error) {
	if cfg.MaxOpen == 0 {
		cfg.MaxOpen = MaxOpen
	}
	if cfg.MaxHeld == 0 {
		cfg.MaxHeld = MaxHeld
	}
	if cfg.HoldFor == 0 {
		cfg.HoldFor = HoldFor
	}
	if cfg.IdleFlow == 0 {
		cfg.IdleFlow = tunnel.IdleUDP
	}
	t := &Tunnels{cfg: cfg, dialer: new(tunnel.Dialer)}
	cfg.Metrics.follow(t.dialer)
	ref, err := actor.Spawn(parent, actor.Spec[tunnelsMsg]{
		Name: "tunnels", Kind: "tunnels", Capacity: queue,
		Lost: func(m tunnelsMsg) {
			switch m := m.(type) {
			case take:
				t.drop(m.stolen, whyStopping)
			case podDial:
				cfg.Metrics.dialsDropped.Inc()
			case finish:
				end(m.service)
			case last:
				m.pod.release()
			}
		},
		New: func() actor.Behavior[tunnelsMsg] { return &tunnelsActor{tunnels: t} },
	})
	t.ref = ref
	return t, err
}

// take hands a connection over. It never waits.
func (t *Tunnels) take(s stolen) {
	switch err := t.ref.Offer(take{s}); {
	case err == nil:
	case errors.Is(err, actor.ErrFull):
		t.drop(s, whyOpenLimit)
	default:
		t.drop(s, whyStopping)
	}
}

// dial has a connection made from a pod. It never waits: who asked gives up by
// itself.
func (t *Tunnels) dial(d podDial) {
	if t.ref.Offer(d) != nil {
		t.cfg.Metrics.dialsDropped.Inc()
	}
}

// finish takes over the tunnels of a pod's service.
func (t *Tunnels) finish(s *agentapi.Service) {
	if t.ref.Offer(finish{s}) != nil {
		end(s)
	}
}

// last waits for what the backend of a pod that another process has passes to the app.
func (t *Tunnels) last(pod *attached) {
	if pod.use() && t.ref.Offer(last{pod}) != nil {
		pod.release()
	}
}

// end ends a service and its tunnels at once.
func end(s *agentapi.Service) {
	now, cancel := context.WithCancel(context.Background())
	cancel()
	s.Finish(now)
}

// drop resets a connection that has no worker.
func (t *Tunnels) drop(s stolen, why reason) {
	tunnel.Reset(s.conn)
	s.pod.release()
	t.cfg.Metrics.ended(outReset, why)
}

// Drain waits until no connection is open.
func (t *Tunnels) Drain(ctx context.Context) error {
	_, err := actor.Ask(ctx, t.ref, func(r actor.Reply[struct{}]) tunnelsMsg { return drained{r} })
	return err
}

// Stop resets what is open and waits until all of it has ended.
func (t *Tunnels) Stop(ctx context.Context) error { return t.ref.Stop(ctx) }

// tunnelsActor counts connections and starts their workers.
type tunnelsActor struct {
	tunnels *Tunnels
	open    int
	// dials counts what clients have open from pods, and services and backends that end.
	dials   int
	waiting []actor.Reply[struct{}]
}

func (a *tunnelsActor) Start(*actor.Ctx[tunnelsMsg]) error { return nil }

func (a *tunnelsActor) Handle(ctx *actor.Ctx[tunnelsMsg], m tunnelsMsg) error {
	switch m := m.(type) {
	case take:
		if a.open >= a.tunnels.cfg.MaxOpen {
			a.tunnels.drop(m.stolen, whyOpenLimit)
			break
		}
		a.open++
		a.tunnels.cfg.Metrics.open.Inc()
		ctx.Go("connection", func(ctx context.Context) tunnelsMsg {
			a.tunnels.serve(ctx, m.stolen)
			return connEnded{}
		})
	case podDial:
		if a.dials >= maxDials {
			a.tunnels.cfg.Metrics.dialsDropped.Inc()
			break
		}
		a.dials++
		ctx.Go("dial", func(ctx context.Context) tunnelsMsg {
			if err := a.tunnels.answer(ctx, m); err != nil {
				a.tunnels.cfg.Logger.Debug("connection of a client from a pod", "session", m.session, "err", err)
			}
			return dialEnded{}
		})
	case finish:
		a.dials++
		ctx.Go("finish", func(ctx context.Context) tunnelsMsg {
			m.service.Finish(ctx)
			return dialEnded{}
		})
	case last:
		a.dials++
		ctx.Go("last", func(ctx context.Context) tunnelsMsg {
			m.pod.backend.Drain(ctx)
			m.pod.release()
			return dialEnded{}
		})
	case connEnded:
		a.open--
	case dialEnded:
		a.dials--
	case drained:
		a.waiting = append(a.waiting, m.reply)
	}
	if a.open+a.dials == 0 {
		for _, r := range a.waiting {
			r.Send(struct{}{})
		}
		a.waiting = nil
	}
	return nil
}

func (a *tunnelsActor) Stop(*actor.Ctx[tunnelsMsg], actor.Reason) {
	for _, r := range a.waiting {
		r.Fail(actor.ErrStopped)
	}
}

// serve runs one connection to its end. A panic is the end of that connection
// and of no other.
func (t *Tunnels) serve(ctx context.Context, s stolen) {
	defer t.cfg.Metrics.open.Dec()
	defer func() {
		if v := recover(); v != nil {
			t.cfg.Logger.Error("connection failed", "pod", s.pod.name, "panic", v, "stack", string(debug.Stack()))
			tunnel.Reset(s.conn)
			t.cfg.Metrics.ended(outReset, whyAgentFailed)
		}
	}()
	c := connection{tunnels: t, stolen: s}
	t.cfg.Metrics.ended(c.run(ctx))
}
