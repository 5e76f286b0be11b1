//go:build linux

package deploy

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/timing/tick"
	"trivet/node/module/instance"
)

// stopTime is how long [Running.Stop] may wait for the module before it kills it.
const stopTime = 20 * time.Second

// A message announces a new request or the result of a background step.
type message interface{ isMessage() }

type (
	// wake reports that moduleState.latest has changed.
	wake struct{}
	// prepared reports that a version was fetched and checked.
	prepared struct {
		version *version
		bundle  *modbundle.Bundle
		err     error
	}
	// started reports that a worker is running. It may arrive after exited.
	started struct{ worker *worker }
	// exited reports that the current worker has stopped or failed to start.
	exited struct {
		ran bool // false if it failed to start
		err error
	}
)

func (wake) isMessage()     {}
func (prepared) isMessage() {}
func (started) isMessage()  {}
func (exited) isMessage()   {}

// A version is a bundle in a scope that the manager has assigned.
type version struct {
	req    *request          // the latest request for this bundle; receives its status
	bundle *modbundle.Bundle // nil until prepared
	tally  *tally
}

func (v *version) matches(req *request) bool {
	return v != nil && v.req.digest == req.digest && proto.Equal(v.req.scope, req.scope)
}

// A worker is one run of a version.
type worker struct {
	version  *version
	cancel   context.CancelFunc
	running  bool
	stopping bool
}

// moduleState is the part of a module actor that survives restarts.
type moduleState struct {
	id  string
	ref actor.Ref[message] // guarded by Agent.mu
	// latest is the desired state. It is kept outside the mailbox, so that a failure cannot lose it.
	latest *request // guarded by Agent.mu
	// tally is that of the version that has started last, and previousTally that of the one before.
	tally, previousTally *tally // guarded by Agent.mu

	req     *request // the latest request handled
	applied string   // the digest of the latest bundle that ran; empty if undeployed
	active  *version // has run, and is kept running until next is prepared
	next    *version // is being prepared or started
	// budgetErr is set if overBudget, whose bundle is in applied, exceeded its budget.
	budgetErr  error
	overBudget *version
	// crashed is set if the latest incarnation has failed because its worker process did.
	crashed bool
}

// moduleActor drives one module toward its latest assignment. All blocking work
// runs in the background, so it can always react to a new request.
type moduleActor struct {
	*moduleState
	agent *Agent

	worker        *worker
	cancelPrepare context.CancelFunc // non-nil once preparation of next has begun
}

// Start resumes the module after a restart.
func (m *moduleActor) Start(c *actor.Ctx[message]) error {
	m.crashed = false
	m.applyLatest()
	m.reconcile(c)
	return nil
}

// Handle updates the state and starts the next step. It fails if the worker crashed.
func (m *moduleActor) Handle(c *actor.Ctx[message], msg message) error {
	switch msg := msg.(type) {
	case wake:
		m.applyLatest()
	case prepared:
		m.handlePrepared(c, msg)
	case started:
		m.handleStarted(c, msg)
	case exited:
		if err := m.handleExited(c, msg); err != nil {
			m.crashed = true
			return err
		}
	}
	m.reconcile(c)
	return nil
}

// Stop has nothing to release. The runtime has already canceled and awaited the background
// steps, including the worker.
func (*moduleActor) Stop(*actor.Ctx[message], actor.Reason) {}

func (m *moduleActor) applyLatest() {
	m.agent.mu.Lock()
	req := m.latest
	m.agent.mu.Unlock()
	if req != m.req {
		m.handleRequest(req)
		m.req = req
	}
}

// handleRequest makes req the desired state. It is called again if the actor fails in it.
func (m *moduleActor) handleRequest(req *request) {
	if m.next.matches(req) {
		m.next.req = req // resent after a reconnect; keep the progress
		return
	}
	m.clearNext()
	switch {
	case req.stops():
		m.active, m.applied, m.budgetErr = nil, "", nil
	case m.budgetErr != nil && m.overBudget.matches(req):
		// A resent assignment must not restart a bundle that has exceeded its budget.
		req.report(m.budgetErr)
	case m.active.matches(req):
		// The bundle needs no change. If its worker is not running yet, handleStarted reports.
		m.active.req, m.applied = req, req.digest
		if m.worker != nil && m.worker.running && !m.worker.stopping {
			req.report(nil)
		}
	default:
		m.next = &version{req: req, tally: &tally{digest: req.digest}}
	}
}

func (m *moduleActor) handlePrepared(c *actor.Ctx[message], msg prepared) {
	if msg.version != m.next {
		return // superseded
	}
	req := m.next.req
	if msg.err != nil {
		c.Logger().Warn("module rejected", "bundle", req.digest, "err", msg.err)
	}
	if msg.err != nil || req.check {
		req.report(msg.err)
		m.clearNext()
		return
	}
	m.next.bundle = msg.bundle
}

func (m *moduleActor) handleStarted(c *actor.Ctx[message], msg started) {
	w := msg.worker
	if w != m.worker || w.stopping {
		return
	}
	w.running = true
	if w.version == m.next {
		m.clearNext()
	}
	m.active, m.applied, m.budgetErr = w.version, w.version.req.digest, nil
	m.setTally(w.version.tally)
	c.Logger().Info("module started", "bundle", m.applied, "generation", w.version.req.generation)
	w.version.req.report(nil)
}

func (m *moduleActor) setTally(t *tally) {
	m.agent.mu.Lock()
	defer m.agent.mu.Unlock()
	if m.tally != t {
		t.inherit(m.previousTally)
		m.tally, m.previousTally = t, m.tally
	}
}

// handleExited returns an error if the supervisor should restart the module.
func (m *moduleActor) handleExited(c *actor.Ctx[message], msg exited) error {
	w := m.worker
	m.worker = nil
	req, err := w.version.req, msg.err
	if w.stopping {
		c.Logger().Info("module stopped", "bundle", req.digest, "err", err)
		return nil
	}
	if msg.ran {
		err = errs.Errorf(codes.Aborted, "module stopped: %w", err).WithHint("%s", errs.From(err).Hint)
	}
	c.Logger().Warn("module failed", "bundle", req.digest, "err", err)
	req.report(err)
	if errs.Reason(msg.err) == instance.ReasonBudget {
		m.applied, m.budgetErr, m.overBudget = req.digest, err, w.version
	}
	switch {
	case w.version == m.next:
		m.clearNext() // reconcile falls back to the active version
	case !msg.ran || errs.Code(msg.err) == codes.Aborted:
		// The version has run before, so a restart with backoff may help.
		return err
	default:
		m.active = nil // the module itself failed, and would fail again
	}
	return nil
}

func (m *moduleActor) clearNext() {
	if m.cancelPrepare != nil {
		m.cancelPrepare()
	}
	m.next, m.cancelPrepare = nil, nil
}

// reconcile starts the steps needed to reach the desired state, and stops the
// actor when it has nothing left to manage.
func (m *moduleActor) reconcile(c *actor.Ctx[message]) {
	want := m.active
	if m.next != nil {
		if m.next.bundle != nil {
			want = m.next
		} else if m.cancelPrepare == nil {
			m.prepareNext(c)
		}
	}
	switch {
	case m.worker != nil:
		// Versions must not overlap, or events would be recorded twice.
		if m.worker.version != want {
			m.worker.stopping = true
			m.worker.cancel()
		}
	case want != nil:
		m.startWorker(c, want)
	case m.next == nil:
		if m.req.stops() {
			m.req.reportIfPending(nil)
		}
		if m.applied == "" && m.agent.retire(m.moduleState) {
			c.StopSelf()
		}
	}
}

// prepareNext fetches the next version in the background. It also checks the bundle
// if the manager asked for that or if it would replace a working version.
func (m *moduleActor) prepareNext(c *actor.Ctx[message]) {
	next, req := m.next, m.next.req
	check, isUpgrade := req.check || m.active != nil, !req.check && m.active != nil
	wanted, cancel := context.WithCancel(c.Context())
	m.cancelPrepare = cancel
	c.Go("prepare", func(step context.Context) message {
		// What Prepare leaves for Start outlasts this worker.
		ctx, cancel := context.WithCancelCause(context.WithoutCancel(step))
		context.AfterFunc(wanted, func() { cancel(nil) })
		defer context.AfterFunc(step, func() { cancel(context.Cause(step)) })()
		bundle, err := m.agent.fetchBundle(ctx, req)
		if err == nil && check {
			err = m.agent.cfg.Check(ctx, bundle, req.scope)
		}
		if err == nil && isUpgrade && m.agent.cfg.Prepare != nil {
			err = m.agent.cfg.Prepare(ctx, bundle, req.scope)
		}
		return prepared{version: next, bundle: bundle, err: err}
	})
}

// startWorker runs v in the background. One goroutine owns the module from start
// to stop, so the module cannot outlive the actor.
func (m *moduleActor) startWorker(c *actor.Ctx[message], v *version) {
	ctx, cancel := context.WithCancel(c.Context())
	w := &worker{version: v, cancel: cancel}
	m.worker = w
	req := v.req // the actor replaces it when an assignment is sent again
	c.GoUntilStopped("run", func(alive context.Context) message {
		defer cancel()
		defer actor.StepWhenDone(ctx, "end the module", stopTime)()
		running, err := m.start(ctx, req, v.bundle)
		if err != nil {
			return exited{err: err}
		}
		// A panic must not leave the module running beside its successor.
		stop := sync.OnceValue(func() error { return stopModule(alive, running) })
		defer func() { _ = stop() }()
		v.tally.begin(running)
		_ = c.Self().Push(alive, started{w}) // fails only if the actor is stopping
		for {
			select {
			case <-tick.After(sampleInterval):
				_, end := actor.Step(alive, "count events")
				v.tally.sample()
				end()
			case <-running.Done():
				v.tally.end(running.Err())
				return exited{ran: true, err: running.Err()}
			case <-ctx.Done():
				v.tally.end(nil)
				return exited{ran: true, err: stop()}
			}
		}
	})
}

func (m *moduleActor) start(ctx context.Context, req *request, b *modbundle.Bundle) (Running, error) {
	ctx, end := actor.Step(ctx, "start the module")
	defer end()
	if req.job != nil {
		return req.job.Start(ctx, b, nil)
	}
	return m.agent.cfg.Start(ctx, b, req.scope)
}

func stopModule(ctx context.Context, running Running) error {
	ctx, end := actor.Step(ctx, "stop the module")
	defer end()
	defer time.AfterFunc(stopTime, actor.AllowStall(ctx)).Stop()
	return running.Stop()
}
