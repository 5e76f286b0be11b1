//go:build linux

package deploy

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/module"
)

// ReasonBusy means that the node has too many pending module requests.
const ReasonBusy = "BACKPRESSURE"

const (
	// mailboxSize can be small: requests queue only during a restart backoff.
	mailboxSize = 16
	// maxActors covers the manager's limit of 100 modules, each with a pre-flight check.
	maxActors = 256
)

// restartPolicy has a short maximum delay, because an undeploy waits for it.
var restartPolicy = actor.RestartPolicy{Min: 250 * time.Millisecond, Max: 2 * time.Second, OnExceed: actor.Quarantine}

var (
	errSuperseded  = errs.Errorf(codes.Aborted, "superseded by a newer assignment")
	errActorFailed = errs.Errorf(codes.Internal, "the node failed with an internal error").WithHint("run `trivet doctor`")
)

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

// A StartFunc starts a module. ctx applies only to startup.
type StartFunc func(ctx context.Context, b *modbundle.Bundle) (Running, error)

// Config configures an [Agent]. Its functions are called concurrently.
type Config struct {
	// Agent identifies the node to the manager.
	Agent *deployer.Agent
	// Actors is the system in which the module actors run.
	Actors *actor.System
	// Fetch downloads a bundle and its signature. The Agent verifies both.
	Fetch func(ctx context.Context, digest modbundle.Digest) (raw, signature []byte, err error)
	// Trusted lists the signing keys. If it is empty, signatures are not checked.
	Trusted []ed25519.PublicKey
	// Check runs a pre-flight check.
	Check func(ctx context.Context, b *modbundle.Bundle) error
	Start StartFunc
	// OnInventory, if set, receives each inventory before the requests that follow it.
	OnInventory func(modbundle.Inventory)
	Logger      *slog.Logger
}

// An Agent routes the manager's requests to the module actors.
type Agent struct {
	cfg   Config
	group *actor.Group

	mu      sync.Mutex
	modules map[string]*moduleState // guarded by mu; by module ID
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
	a.group.RequestStop()
	<-a.group.Done()
}

// Serve opens a stream to the manager and handles its requests until the stream
// fails or ctx is done. It always returns a non-nil error. The stream must end when
// the context passed to open is canceled.
func (a *Agent) Serve(ctx context.Context, open func(context.Context) (Stream, error)) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stream, err := open(metadata.AppendToOutgoingContext(ctx, modbundle.InventoryHeader, "1"))
	if err != nil {
		return err
	}
	responses := newResponseQueue(cancel)
	responses.send(&deployer.DeployModuleResp{Agent: a.cfg.Agent})
	wg.Go(func() { responses.sendLoop(ctx, stream) })
	for {
		msg, err := stream.Recv()
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if err != nil {
			return err
		}
		if err := a.handle(responses, msg); err != nil {
			return err
		}
	}
}

// handle handles a message of the manager. An error ends the stream.
func (a *Agent) handle(responses *responseQueue, msg *deployer.DeployModuleReq) error {
	switch msg.GetModuleId() {
	case modbundle.InventoryID:
		return a.handleInventory(responses, msg)
	case modbundle.CountsID:
		return a.handleCounts(responses, msg)
	}
	req, err := responses.newRequest(msg)
	if err == nil {
		err = a.dispatch(req)
	}
	if err != nil {
		a.cfg.Logger.Warn("module request rejected", "module", req.id, "err", err)
		req.report(err)
	}
	return nil
}

// dispatch delivers req to its actor, spawning one if needed. It never waits for
// room in the mailbox.
func (a *Agent) dispatch(req *request) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if state := a.modules[req.id]; state != nil {
		if err := state.offerLocked(req); !errors.Is(err, actor.ErrQuarantined) {
			return err
		}
		// The request may be the repair, so it gets a new actor and does not wait for the quarantine.
		a.discardLocked(state)
		req.supersedeEarlier()
	}
	if len(a.modules) >= maxActors {
		return errs.New(codes.ResourceExhausted, ReasonBusy, "node has reached its limit of %d module actors", maxActors)
	}
	kind := actor.Kind("module")
	if req.assignment.Check {
		kind = "preflight"
	}
	state := &moduleState{id: req.id}
	ref, err := actor.Spawn(a.group, actor.Spec[message]{
		Name:     string(kind) + ":" + req.id,
		Kind:     kind,
		Capacity: mailboxSize,
		Restart:  restartPolicy,
		New:      func() actor.Behavior[message] { return &moduleActor{agent: a, moduleState: state} },
		Fallback: func(context.Context) { a.reportQuarantine(state) },
	})
	if err != nil {
		return errs.Errorf(codes.Unavailable, "node is shutting down: %w", err)
	}
	state.ref, a.modules[req.id] = ref, state
	return state.offerLocked(req)
}

// offerLocked adds req to the pending requests, and wakes the actor. The caller holds Agent.mu.
func (s *moduleState) offerLocked(req *request) error {
	err := s.ref.Offer(req)
	if errors.Is(err, actor.ErrFull) {
		return errs.New(codes.ResourceExhausted, ReasonBusy, "too many pending requests for module %s: %w", s.id, err)
	}
	if err == nil {
		s.lastOffered = req
		s.pending = append(s.pending, req)
	}
	return err
}

// nextPending returns the oldest request that the actor has yet to apply, or nil. It first removes
// applied, which is nil or its previous result.
func (a *Agent) nextPending(s *moduleState, applied *request) *request {
	a.mu.Lock()
	defer a.mu.Unlock()
	if applied != nil {
		s.pending = slices.Delete(s.pending, 0, 1)
	}
	if len(s.pending) == 0 {
		return nil
	}
	return s.pending[0]
}

// reportQuarantine answers the requests of an actor that keeps failing, and chooses what it tries next.
func (a *Agent) reportQuarantine(s *moduleState) {
	a.mu.Lock()
	defer a.mu.Unlock()
	last := s.lastOffered
	last.supersedeEarlier()
	switch {
	case last.undeploy:
		last.reportIfPending(nil) // the module has stopped with its actor
		a.discardLocked(s)
	case last.assignment.Check, s.crashed:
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
	if len(s.pending) > 0 {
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
func (a *Agent) fetchBundle(ctx context.Context, digest modbundle.Digest) (*modbundle.Bundle, error) {
	raw, signature, err := a.cfg.Fetch(ctx, digest)
	if err != nil {
		return nil, fmt.Errorf("fetch bundle %s: %w", digest, err)
	}
	if got := modbundle.DigestOf(raw); got != digest {
		return nil, errs.Errorf(codes.DataLoss, "fetched bundle has digest %s, want %s", got, digest)
	}
	if len(a.cfg.Trusted) > 0 {
		if _, err := modbundle.Verify(a.cfg.Trusted, digest, signature); err != nil {
			return nil, err
		}
	}
	b, err := modbundle.Open(raw)
	if err == nil && len(b.Objects) == 0 {
		return nil, sourceOnlyError(b.TricorderModule())
	}
	return b, err
}

func sourceOnlyError(m *module.Module) error {
	return errs.Errorf(codes.Unimplemented, "module %q contains only BCC source, which trivet nodes cannot compile", m.GetName()).
		WithHint("deploy it with `trivet module deploy`, without --source-only")
}
