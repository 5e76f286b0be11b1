package traffic

import (
	"context"
	"errors"
	"time"

	"trivet/internal/actor"
	"trivet/node/traffic/agent"
)

const (
	// yieldTimeout bounds the giving up of all pods.
	yieldTimeout = 4 * time.Second
	// informedWithin is how long agents may take to learn from a manager that is there
	// what there is to do.
	informedWithin = 10 * time.Second
)

// Succession is how one process takes the place of another without a visitor noticing.
// The zero value is that of a process without a forerunner, which none will follow.
type Succession struct {
	// Begin is closed when the process before this one has given up its place; nil:
	// there is none. Ready is called when this one could take it.
	Begin <-chan struct{}
	Ready func()
	// Retire is closed when another process could take this one's place. Retired is
	// called when nothing is taken here any more, with the sessions that have carriers.
	Retire  <-chan struct{}
	Retired func(sessions []string)
	// Keep is how long connections may last after that.
	Keep time.Duration
}

// begun waits until the process may serve; false: ctx has ended.
func (s *Succession) begun(ctx context.Context) bool {
	if s.Begin == nil {
		return true
	}
	select {
	case <-s.Begin:
		return true
	case <-ctx.Done():
		return false
	}
}

// getReady tells when a successor knows all that the process before it knows.
func (p *process) getReady() error {
	if p.cfg.Succession.Begin == nil {
		return nil
	}
	return spawnLoops(p.system, "handover", func(ctx context.Context) {
		if p.informed(ctx) {
			p.cfg.Succession.Ready()
		}
	})
}

// informed waits until the agents know what there is to do; false: ctx has ended. Without
// a manager that takes as long as that is away: the process before this one knows better.
func (p *process) informed(ctx context.Context) bool {
	agents, err := actor.Ask(ctx, p.roster, func(r actor.Reply[[]*agent.Agent]) rosterMsg { return newcomers{r} })
	if err != nil {
		return false
	}
	late := time.NewTimer(informedWithin)
	defer late.Stop()
	for _, a := range agents {
		for waits := true; waits; {
			select {
			case <-a.Synced():
				waits = false
			case <-a.Done():
				waits = false
			case <-late.C:
				if p.status.isConnected() {
					p.cfg.Logger.Warn("an agent has yet to be told what there is to do", "pod", a.Pod().Name)
					return true
				}
				late.Reset(informedWithin)
			case <-ctx.Done():
				return false
			}
		}
	}
	return true
}

// retire gives the place up and keeps what is open, until it has ended or its time is
// over, ctx ends, or the tree of actors fails.
func (p *process) retire(ctx context.Context, failed <-chan error) error {
	p.cfg.Logger.Info("another process takes the place of this one")
	yctx, cancel := context.WithTimeout(ctx, yieldTimeout)
	_, err := actor.Ask(yctx, p.roster, func(r actor.Reply[struct{}]) rosterMsg { return yield{r} })
	cancel()
	if err != nil {
		p.cfg.Logger.Error("pods were not given up in time", "err", err)
	}
	var sessions []string
	if p.cfg.Native != nil {
		sessions = p.cfg.Native.Sessions()
	}
	p.cfg.Succession.Retired(sessions)
	p.leave()
	if p.cfg.Native != nil {
		p.cfg.Native.Retire()
	}

	keep, cancel := context.WithTimeout(ctx, p.cfg.Succession.Keep)
	defer cancel()
	drained := make(chan error, 1)
	go func() { drained <- p.drain(keep) }()
	select {
	case err := <-failed:
		cancel()
		return errors.Join(err, <-drained)
	case err := <-drained:
		return err
	}
}

// drain waits until nothing is open, and nobody asks how it ended.
func (p *process) drain(ctx context.Context) error {
	if err := p.tunnels.Drain(ctx); err != nil {
		if ctx.Err() != nil {
			return nil // what is left is reset
		}
		return err
	}
	if p.cfg.Native == nil {
		return nil
	}
	settled := time.NewTimer(time.Until(p.cfg.Native.Settled()))
	defer settled.Stop()
	select {
	case <-settled.C:
	case <-ctx.Done():
	}
	return nil
}
