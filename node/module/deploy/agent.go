//go:build linux

package deploy

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	modulev1 "trivet/proto/trivet/module/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// restartPolicy has a short maximum delay, because an undeploy waits for it.
var restartPolicy = actor.RestartPolicy{Min: 250 * time.Millisecond, Max: 2 * time.Second, OnExceed: actor.Quarantine}

var errActorFailed = errs.Errorf(codes.Internal, "the node failed with an internal error").WithHint("run `trivet doctor`")

// Running is a started module.
type Running interface {
	// Done returns a channel that is closed when the module has stopped.
	Done() <-chan struct{}
	// Err returns the error that terminated the module. The code Aborted means that
	// the worker crashed and that a restart may help.
	Err() error
	// Stop stops the module and waits until its resources are released.
	Stop() error
}

// A StartFunc starts a module in a scope, which is nil for all processes. ctx applies only to startup.
type StartFunc func(ctx context.Context, b *modbundle.Bundle, scope *modulev1.Scope) (Running, error)

// Config configures an [Agent]. Its functions are called concurrently.
type Config struct {
	// Actors is the system in which the module actors run.
	Actors *actor.System
	// Fetch downloads a bundle and its signature. The Agent verifies both.
	Fetch func(ctx context.Context, digest modbundle.Digest) (raw, signature []byte, err error)
	// Trusted lists the signing keys. If it is empty, signatures are not checked.
	Trusted []ed25519.PublicKey
	// Exempt, if set, reports whether a bundle needs no signature.
	Exempt func(*modbundle.Bundle) bool
	// Prepare, if set, does the slow part of the next Start of b, while the version that b replaces still
	// runs. ctx lasts until that Start has returned or will not be called.
	Prepare func(ctx context.Context, b *modbundle.Bundle, scope *modulev1.Scope) error
	// Check runs a pre-flight check.
	Check func(ctx context.Context, b *modbundle.Bundle, scope *modulev1.Scope) error
	Start StartFunc
	// OnDesiredState, if set, receives each state before any actor does. It runs on the stream's
	// goroutine, and must not modify the state.
	OnDesiredState func(*nodev1.DesiredModules)
	Logger         *slog.Logger
}

// An Agent passes the manager's desired state to the module actors.
type Agent struct {
	cfg   Config
	group *actor.Group
	fence *nodev1.Fence // of the latest state; only Serve uses it
	ends  []*time.Timer // likewise

	mu      sync.Mutex
	modules map[string]*moduleState // guarded by mu; by request ID
}

// New returns an Agent with no modules. The caller must close it.
func New(cfg Config) (*Agent, error) {
	group, err := actor.SpawnGroup(cfg.Actors, "modules")
	if err != nil {
		return nil, err
	}
	return &Agent{cfg: cfg, group: group, modules: make(map[string]*moduleState)}, nil
}

// Close stops all modules and waits for them.
func (a *Agent) Close() {
	a.scheduleEnds(nil)
	a.group.RequestStop()
	<-a.group.Done()
}

// dispatch makes req the desired state of its actor, spawning one if needed. It never blocks.
func (a *Agent) dispatch(req *request) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if state := a.modules[req.id]; state != nil && a.replaceLocked(state, req) {
		return
	}
	kind := actor.Kind("module")
	if req.check {
		kind = "preflight"
	}
	state := &moduleState{id: req.id, latest: req}
	ref, err := actor.Spawn(a.group, actor.Spec[message]{
		Name:     string(kind) + ":" + req.id,
		Kind:     kind,
		Restart:  restartPolicy,
		New:      func() actor.Behavior[message] { return &moduleActor{agent: a, moduleState: state} },
		Fallback: func(context.Context) { a.reportQuarantine(state) },
	})
	if err != nil {
		req.report(fmt.Errorf("node is shutting down: %w", err))
		return
	}
	state.ref, a.modules[req.id] = ref, state
}

// replaceLocked gives an actor a new request. If the actor is quarantined or has stopped, it discards
// the actor and returns false: the request may be the repair, and should not wait. The caller holds a.mu.
func (a *Agent) replaceLocked(s *moduleState, req *request) bool {
	s.latest.superseded.Store(true)
	// The messages in a full mailbox will wake the actor just as well.
	if err := s.ref.Offer(wake{}); err != nil && !errors.Is(err, actor.ErrFull) {
		a.discardLocked(s)
		return false
	}
	s.latest = req
	return true
}

// stopAllExcept ends the checks that no rollout waits for, and the modules that the manager no longer
// knows to run here, as after a snapshot restore. wanted is keyed by request ID.
func (a *Agent) stopAllExcept(wanted map[string]bool) {
	var stopped []string
	a.mu.Lock()
	for id, s := range a.modules {
		if wanted[id] || s.latest.stops() || s.latest.job != nil {
			continue
		}
		if !s.latest.check {
			stopped = append(stopped, id)
		}
		a.replaceLocked(s, &request{id: id})
	}
	a.mu.Unlock()
	if len(stopped) > 0 {
		a.cfg.Logger.Warn("stopping modules that are no longer assigned to this node", "modules", stopped)
	}
}

// reportQuarantine answers the request of an actor that keeps failing, and chooses what it tries next.
func (a *Agent) reportQuarantine(s *moduleState) {
	a.mu.Lock()
	defer a.mu.Unlock()
	last := s.latest
	switch {
	case last.stops():
		last.reportIfPending(nil) // the module has stopped with its actor
		a.discardLocked(s)
	case last.job != nil:
		last.report(errActorFailed)
		a.discardLocked(s)
	case last.check, s.crashed:
		// A check has no later use, and the manager retries a crashing module with a growing delay.
		last.reportIfPending(errActorFailed)
		a.discardLocked(s)
	default:
		last.report(errActorFailed)
		if s.active != nil {
			s.next = nil // it may be the cause, so return to the version that has run
		}
	}
}

// discardLocked ends a quarantined actor. The caller holds a.mu.
func (a *Agent) discardLocked(s *moduleState) {
	a.unregisterLocked(s)
	s.ref.RequestStop()
}

// retire unregisters an idle actor. It reports false if another request is pending.
func (a *Agent) retire(s *moduleState) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if s.latest != s.req {
		return false
	}
	a.unregisterLocked(s)
	return true
}

func (a *Agent) unregisterLocked(s *moduleState) {
	if a.modules[s.id] == s {
		delete(a.modules, s.id)
	}
}

// fetchBundle downloads a bundle and verifies its digest and signature.
func (a *Agent) fetchBundle(ctx context.Context, req *request) (*modbundle.Bundle, error) {
	if req.job != nil {
		return req.job.Load()
	}
	digest, err := modbundle.ParseDigest(req.digest)
	if err != nil {
		return nil, err
	}
	raw, signature, err := a.cfg.Fetch(ctx, digest)
	if err != nil {
		return nil, fmt.Errorf("fetch bundle %s: %w", digest, err)
	}
	if got := modbundle.DigestOf(raw); got != digest {
		return nil, errs.Errorf(codes.DataLoss, "fetched bundle has digest %s, want %s", got, digest)
	}
	b, err := modbundle.Open(raw)
	isExempt := func() bool { return err == nil && a.cfg.Exempt != nil && a.cfg.Exempt(b) }
	if len(a.cfg.Trusted) > 0 {
		if _, untrusted := modbundle.Verify(a.cfg.Trusted, digest, signature); untrusted != nil && !isExempt() {
			return nil, untrusted
		}
	}
	if err == nil && len(b.Objects) == 0 {
		return nil, errs.Errorf(codes.Unimplemented, "module %q contains only BCC source, which trivet nodes cannot compile",
			b.TricorderModule().GetName()).WithHint("deploy it with `trivet module deploy`, without --source-only")
	}
	return b, err
}
