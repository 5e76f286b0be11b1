package traffic

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/actor"
	"trivet/internal/loglevel"
	"trivet/internal/serverpool"
	"trivet/node/control"
	"trivet/node/ipc"
	"trivet/node/traffic/agent"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/heartbeat"
	"trivet/node/traffic/native"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
	"trivet/node/workload/processes"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/tunnel/carrier"
)

const (
	// DefaultDrain is how long open connections may take to end.
	DefaultDrain = 10 * time.Second
	// retireTimeout bounds the end of all agents, stopTimeout that of the rest.
	retireTimeout = 5 * time.Second
	stopTimeout   = 5 * time.Second
)

// Config describes a traffic process.
type Config struct {
	// Hello is what the node says of itself.
	Hello *nodev1.NodeHello
	// Source tells what runs here.
	Source workload.Watcher
	Pool   *serverpool.Pool
	Ledger *control.Ledger
	// Attach and Detach are the holder's part.
	Attach func(context.Context, *workload.Pod) (steal.Backend, error)
	Detach func(ctx context.Context, uid string) error
	// Replace pauses the containers whose app an intercept replaces; nil: nobody can.
	Replace func(uid string, containers []string) <-chan error
	// Held are pods that the holder has attachments to.
	Held []string
	// Beat writes the heartbeat.
	Beat func() error
	// Status tells the holder how things are.
	Status func(ipc.Status) error
	// AgentPort is where agents serve published clients in their pods; 0: nowhere.
	AgentPort uint16
	// Native reaches clients that have carriers; nil: they are not used.
	Native *native.Native
	// Drain is how long open connections may take to end; zero means
	// DefaultDrain.
	Drain time.Duration
	// Succession is how the process takes the place of another one, and gives up its own.
	Succession Succession

	Logger *slog.Logger
	// Level is that of the Logger; the manager changes it. Nil: it stays.
	Level    *loglevel.Var
	Registry prometheus.Registerer
	// LinkMetrics are those that Pool and Ledger were made with.
	LinkMetrics *control.Metrics
}

// process is one call of Run.
type process struct {
	cfg     Config
	system  *actor.System
	tunnels *forward.Forwarder
	roster  actor.Ref[rosterMsg]
	status  statusBoard
	// here ends when another process has taken this one's place.
	here  context.Context
	leave context.CancelFunc
}

// Run carries traffic until ctx ends, and some time longer for what is open.
// The error says what did not end in order, or why it could not begin.
func Run(ctx context.Context, cfg Config) error {
	if cfg.Drain == 0 {
		cfg.Drain = DefaultDrain
	}
	p := &process{cfg: cfg, status: statusBoard{tell: cfg.Status, logger: cfg.Logger}}
	p.here, p.leave = context.WithCancel(context.Background())
	defer p.leave()
	failed := make(chan error, 1)
	p.system = actor.NewSystem(actor.Options{
		Logger: cfg.Logger,
		OnEscalate: func(child string, reason error) {
			select {
			case failed <- reason:
			default:
			}
		},
	})
	cfg.Registry.MustRegister(p.system.Collector("trivet_node"))

	pulse := heartbeat.New(cfg.Logger, cfg.Registry)
	beating, stopBeating := context.WithCancel(context.WithoutCancel(ctx))
	var wg sync.WaitGroup
	wg.Go(func() { pulse.Run(beating, cfg.Beat) })
	defer wg.Wait()
	defer stopBeating()

	err := p.spawn(pulse)
	if err == nil {
		select {
		case <-ctx.Done():
		case err = <-failed:
			cfg.Logger.Error("the tree of actors has failed", "err", err)
		case <-cfg.Succession.Retire:
			err = p.retire(ctx, failed)
		}
	}
	return errors.Join(err, p.stop(context.WithoutCancel(ctx)))
}

// spawn makes the tree of actors, owners of others first.
func (p *process) spawn(pulse *heartbeat.Heart) error {
	metrics := agent.NewMetrics(p.cfg.Registry)
	var err error
	p.tunnels, err = forward.Spawn(p.system, forward.Config{
		Pool: p.cfg.Pool, Registry: p.cfg.Registry, Logger: p.cfg.Logger, Carriers: p.carriers(),
	})
	if err != nil {
		return err
	}
	agents, err := actor.SpawnGroup(p.system, "agents", actor.GroupPolicy{})
	if err != nil {
		return err
	}
	set, changed := p.cfg.Source.Get()
	p.roster, err = actor.Spawn(p.system, actor.Spec[rosterMsg]{
		Name: "reconciler", Kind: "reconciler",
		// Its agents do not restart with it, so it must not.
		Restart: actor.RestartPolicy{Intensity: actor.NoRestart, OnExceed: actor.Escalate},
		New: func() actor.Behavior[rosterMsg] {
			return &roster{cfg: rosterConfig{
				parent: agents,
				agent: func(pod *workload.Pod) agent.Config {
					return agent.Config{
						Pod: pod, Node: p.cfg.Hello.GetName(), Version: agent.ContractVersion, Pool: p.cfg.Pool,
						ServicePort: p.cfg.AgentPort, Attach: p.cfg.Attach, Replace: p.cfg.Replace, Heartbeat: pulse, Forwarder: p.tunnels, Logger: p.cfg.Logger, Metrics: metrics,
						Activated: p.cfg.Succession.Begin,
					}
				},
				inFront: p.inFront,
				detach:  p.cfg.Detach, begun: p.cfg.Succession.begun, held: p.cfg.Held, count: p.status.agents,
				first: newOrders{p.cfg.Ledger.Last()}, set: set, logger: p.cfg.Logger,
			}}
		},
	})
	if err != nil {
		return err
	}
	return errors.Join(
		spawnLoops(p.system, "workloads", p.cfg.Source.Run, func(ctx context.Context) { p.followSet(ctx, changed) }),
		spawnLoops(p.system, "control", p.followOrders, p.tellProcesses),
		p.waitForClients(),
		p.getReady(),
	)
}

func (p *process) carriers() *carrier.Node {
	if p.cfg.Native == nil {
		return nil
	}
	return p.cfg.Native.Node
}

func (p *process) waitForClients() error {
	if p.cfg.Native == nil {
		return nil
	}
	p.cfg.Registry.MustRegister(p.cfg.Native)
	return spawnLoops(p.system, "native", func(ctx context.Context) {
		if p.cfg.Succession.begun(ctx) {
			p.cfg.Native.Run(ctx)
		}
	})
}

// followSet tells the roster what runs here.
func (p *process) followSet(ctx context.Context, changed <-chan struct{}) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-changed:
		}
		var set *workload.Set
		set, changed = p.cfg.Source.Get()
		if p.roster.Push(ctx, newSet{set}) != nil {
			return
		}
	}
}

// followOrders tells the roster what the manager wishes.
func (p *process) followOrders(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(p.here, cancel)()
	p.useLevel(p.cfg.Ledger.Last().GetLogLevel())
	control := &control.Control{
		Pool: p.cfg.Pool, Ledger: p.cfg.Ledger, Source: p.cfg.Source, Hello: p.cfg.Hello,
		Logger: p.cfg.Logger, Metrics: p.cfg.LinkMetrics, Connected: p.status.connected,
		Orders: func(o *nodev1.NodeOrders) {
			p.useLevel(o.GetLogLevel())
			// It fails only when everything ends.
			_ = p.roster.Push(ctx, newOrders{o})
		},
	}
	control.Run(ctx)
}

// tellProcesses answers what runs in the containers, until another process does.
func (p *process) tellProcesses(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(p.here, cancel)()
	teller := processes.Reporter{Node: p.cfg.Hello.GetName(), Pool: p.cfg.Pool, Source: p.cfg.Source, Logger: p.cfg.Logger}
	teller.Run(ctx)
}

// useLevel logs as much as the manager wishes; nil: as configured.
func (p *process) useLevel(wish *nodev1.LogLevel) {
	if p.cfg.Level == nil {
		return
	}
	var during time.Duration
	if until := wish.GetUntil(); until != 0 {
		if during = time.Until(time.Unix(0, until)); during <= 0 {
			wish = nil
		}
	}
	if wish == nil {
		p.cfg.Level.Reset()
		return
	}
	_, level, err := loglevel.Parse(wish.GetLevel())
	if err != nil {
		p.cfg.Logger.Warn("the level that the manager wishes is not known here", "level", wish.GetLevel())
		return
	}
	p.cfg.Level.Override(level, during)
}

// stop ends everything in order: first nothing more is stolen, then what is
// open may end, then the rest goes.
func (p *process) stop(ctx context.Context) error {
	var problems []error
	bound := func(d time.Duration, what string, f func(context.Context) error) {
		ctx, cancel := context.WithTimeout(ctx, d)
		defer cancel()
		if err := f(ctx); err != nil && !errors.Is(err, actor.ErrStopped) {
			p.cfg.Logger.Warn("traffic process does not end in order", "step", what, "err", err)
			problems = append(problems, err)
		}
	}
	bound(retireTimeout, "retire agents", func(ctx context.Context) error {
		_, err := actor.Ask(ctx, p.roster, func(r actor.Reply[struct{}]) rosterMsg { return dismiss{r} })
		return err
	})
	if p.tunnels != nil {
		bound(p.cfg.Drain, "drain connections", func(ctx context.Context) error {
			if err := p.tunnels.Drain(ctx); err != nil && ctx.Err() == nil {
				return err
			}
			return nil // what is left is reset next
		})
		bound(stopTimeout, "reset connections", p.tunnels.Stop)
	}
	bound(stopTimeout, "stop actors", p.system.Shutdown)
	if p.cfg.Native != nil {
		p.cfg.Native.Close()
	}
	p.cfg.Pool.Close()
	return errors.Join(problems...)
}

// statusBoard collects the status and tells of each change.
type statusBoard struct {
	tell   func(ipc.Status) error
	logger *slog.Logger

	mu  sync.Mutex
	now ipc.Status // guarded by mu
}

func (b *statusBoard) connected(is bool) { b.update(func(s *ipc.Status) { s.Connected = is }) }

func (b *statusBoard) isConnected() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.now.Connected
}

func (b *statusBoard) agents(n int) { b.update(func(s *ipc.Status) { s.Agents = n }) }

func (b *statusBoard) update(change func(*ipc.Status)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	before := b.now
	change(&b.now)
	if b.now == before {
		return
	}
	if err := b.tell(b.now); err != nil {
		b.logger.Warn("holder was not told the status", "err", err)
	}
}

// inFront: a proxy stands where connections cannot be stolen.
func (p *process) inFront(pod *workload.Pod) bool {
	return len(frontsOf(pod)) > 0 && (p.cfg.Hello.GetStealBackend() == steal.NameProxy || !pod.Net.Known())
}
