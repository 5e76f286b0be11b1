// Package deploy has a node run the modules that its manager tells it, by the published
// contract tricorder.deployer.servicepb.
//
// A node connects, says who it is, and is told everything that is wanted of it. What it
// is told again changes nothing, an order that is older than the last one is refused, and
// what it was never told of is not there to be undeployed, which is as good as done. While
// there is no manager, what runs goes on; after a start of the node nothing runs until it is
// told anew.
package deploy

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/module"
)

// Error reasons.
const (
	// ReasonSource: the module is C text for a compiler that nodes of trivet do not have.
	ReasonSource = "MODULE_SOURCE_UNSUPPORTED"
	// ReasonStale: an order came after a newer one.
	ReasonStale = "MODULE_ORDER_STALE"
	// ReasonEnded: a module ended by itself.
	ReasonEnded = "MODULE_ENDED"
)

// maxDescription bounds what a manager is told of a failure, in bytes.
const maxDescription = 4 << 10

// Running is a module that runs.
type Running interface {
	// Done is closed when it has ended, Err says why if that was by itself.
	Done() <-chan struct{}
	Err() error
	// Stop ends it and returns when nothing of it is left.
	Stop() error
}

// Config describes an Agent.
type Config struct {
	// Agent is who it says it is.
	Agent *deployer.Agent
	// Fetch returns a bundle and its signature. What it returns is checked here.
	Fetch func(ctx context.Context, o modbundle.Assignment) (raw, signature []byte, err error)
	// Trusted are the keys whose signatures count; with none, everything does.
	Trusted []ed25519.PublicKey
	// Check says whether a bundle could run here. Nothing of it is left then.
	Check func(ctx context.Context, b *modbundle.Bundle) error
	// Start has a bundle run. After an error nothing of it is left.
	Start  func(ctx context.Context, b *modbundle.Bundle) (Running, error)
	Logger *slog.Logger
}

// Agent runs modules. Serve is called for one stream after the other.
type Agent struct {
	cfg Config

	mu     sync.Mutex
	placed map[string]*placed // guarded by mu; by module id
	closed bool               // guarded by mu
}

// placed is what the node was told of a module last.
type placed struct {
	order modbundle.Assignment
	run   Running // nil: it has failed
	err   error
}

// New makes an Agent that runs nothing.
func New(cfg Config) *Agent { return &Agent{cfg: cfg, placed: make(map[string]*placed)} }

// Stream is a stream of DeployModule, as a client has it.
type Stream interface {
	Send(*deployer.DeployModuleResp) error
	Recv() (*deployer.DeployModuleReq, error)
	Context() context.Context
}

// Serve does what a manager says on a stream, until that ends, which is the error. It also
// tells of modules that end by themselves.
func (a *Agent) Serve(stream Stream) error {
	var sending sync.Mutex
	send := func(r *deployer.DeployModuleResp) error {
		sending.Lock()
		defer sending.Unlock()
		return stream.Send(r)
	}
	if err := send(&deployer.DeployModuleResp{Agent: a.cfg.Agent}); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(stream.Context())
	var watching sync.WaitGroup
	defer watching.Wait()
	defer cancel()
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		run, err := a.do(ctx, req)
		if err := send(answer(req.GetModuleId(), err)); err != nil {
			return err
		}
		if run == nil {
			continue
		}
		watching.Go(func() {
			select {
			case <-run.Done():
				if err := run.Err(); err != nil && a.has(req.GetModuleId(), run) {
					// Whether it arrives is the stream's affair: the next one tells again.
					_ = send(answer(req.GetModuleId(), ended(err)))
				}
			case <-ctx.Done():
			}
		})
	}
}

func ended(err error) error {
	return errs.New(codes.Aborted, ReasonEnded, "it ended by itself: %w", err)
}

// answer is what the contract has for the outcome of an order.
func answer(id string, err error) *deployer.DeployModuleResp {
	r := &deployer.DeployModuleResp{ModuleId: id, State: deployer.ModuleInstanceState_SUCCEEDED}
	if err != nil {
		r.State = deployer.ModuleInstanceState_FAILED
		text := err.Error()
		if hint := errs.From(err).Hint; hint != "" {
			text += "; " + hint
		}
		r.Desc = strings.ToValidUTF8(text, "\uFFFD")
		if len(r.Desc) > maxDescription {
			r.Desc = strings.ToValidUTF8(r.Desc[:maxDescription], "")
		}
	}
	return r
}

// has says whether a module is still what a stream has seen start.
func (a *Agent) has(id string, run Running) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.placed[id] != nil && a.placed[id].run == run
}

// do what is said; run is what runs because of it.
func (a *Agent) do(ctx context.Context, req *deployer.DeployModuleReq) (run Running, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.closed {
		return nil, errs.New(codes.Unavailable, "NODE_STOPPING", "the node is stopping")
	}
	id := req.GetModuleId()
	now := a.placed[id]
	if req.GetDeploy() == deployer.DeployModuleReq_UNDEPLOY {
		delete(a.placed, id)
		if now == nil || now.run == nil {
			return nil, nil
		}
		return nil, a.stop(id, now)
	}
	order, err := orderOf(req.GetModule())
	if err != nil {
		return nil, err
	}
	if order.Check {
		b, err := a.fetch(ctx, order)
		if err != nil {
			return nil, err
		}
		return nil, a.cfg.Check(ctx, b)
	}
	if now != nil {
		switch {
		case order.Before(now.order):
			return nil, errs.New(codes.FailedPrecondition, ReasonStale, "this was ordered before what the node was told last")
		case order.Digest == now.order.Digest && now.run != nil && isUp(now.run):
			now.order = order
			return now.run, nil
		}
	}
	b, err := a.fetch(ctx, order)
	if err != nil {
		return nil, err // what runs goes on
	}
	if now != nil && now.run != nil {
		if isUp(now.run) {
			if err := a.cfg.Check(ctx, b); err != nil {
				return nil, err // what runs is better than nothing
			}
		}
		// Two versions of a module at once would show everything twice.
		if err := a.stop(id, now); err != nil {
			a.cfg.Logger.Warn("the module before did not end well", "module", id, "err", err)
		}
	}
	now = &placed{order: order}
	a.placed[id] = now
	// A module outlives the stream that it was ordered by.
	now.run, now.err = a.cfg.Start(context.WithoutCancel(ctx), b)
	a.cfg.Logger.Info("module", "module", id, "bundle", order.Digest, "generation", order.Generation, "err", now.err)
	return now.run, now.err
}

func isUp(r Running) bool {
	select {
	case <-r.Done():
		return false
	default:
		return true
	}
}

func (a *Agent) stop(id string, p *placed) error {
	up := isUp(p.run)
	err := p.run.Stop()
	a.cfg.Logger.Info("module is gone", "module", id, "err", err)
	if !up {
		return nil // its end was told
	}
	return err
}

// fetch returns a bundle that is what was ordered, and signed by somebody who is trusted.
func (a *Agent) fetch(ctx context.Context, o modbundle.Assignment) (*modbundle.Bundle, error) {
	raw, signature, err := a.cfg.Fetch(ctx, o)
	if err != nil {
		return nil, fmt.Errorf("get the bundle %s: %w", o.Digest, err)
	}
	if modbundle.DigestOf(raw) != o.Digest {
		return nil, errs.New(codes.DataLoss, modbundle.ReasonBundle, "what came is not the bundle %s", o.Digest)
	}
	if len(a.cfg.Trusted) > 0 {
		if _, err := modbundle.Verify(a.cfg.Trusted, o.Digest, signature); err != nil {
			return nil, err
		}
	}
	b, err := modbundle.Open(raw)
	if err == nil && len(b.Objects) == 0 {
		return nil, sourceOnly(b.TricorderModule())
	}
	return b, err
}

// sourceOnly refuses a published module that nobody has written a program of trivet's for.
func sourceOnly(m *module.Module) error {
	return errs.New(codes.Unimplemented, ReasonSource, "module %q is C text for a compiler on the node, which there is none", m.GetName()).
		WithHint("write module.yaml and program.bpf.c beside its module.json, and make a bundle of all: trivet module build")
}

// orderOf finds the order in a published module.
func orderOf(m *module.Module) (modbundle.Assignment, error) {
	order, ok, err := modbundle.ParseAssignment(m.GetEbpf().GetCode())
	if err == nil && !ok {
		err = sourceOnly(m)
	}
	return order, err
}

// Close ends all modules, and waits for that.
func (a *Agent) Close() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.closed = true
	var wg sync.WaitGroup
	problems := make(chan error, len(a.placed))
	for _, p := range a.placed {
		if p.run != nil && isUp(p.run) { // the end of others was told
			wg.Go(func() { problems <- p.run.Stop() })
		}
	}
	wg.Wait()
	close(problems)
	clear(a.placed)
	var err error
	for p := range problems {
		err = errors.Join(err, p)
	}
	return err
}
