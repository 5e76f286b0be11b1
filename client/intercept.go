package client

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/notify"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
)

// A stage is a step in the life of an intercept.
type stage int

const (
	// stageCreating means that Session.Intercept has not returned yet.
	stageCreating stage = iota
	// stageLost means that the intercept expired with its session and must be recreated.
	stageLost
	// stageInactive means that the manager has the intercept, but no traffic can arrive.
	stageInactive
	// stageActive means that pods redirect traffic and a node is connected.
	stageActive
	// stageFailed means that the intercept has ended, but Close must still delete it.
	stageFailed
	// stageRemoved means that nothing remains to be done.
	stageRemoved
)

func (s stage) established() bool { return s == stageInactive || s == stageActive }
func (s stage) ended() bool       { return s == stageFailed || s == stageRemoved }

func anyStage(stage) bool { return true }

// An Intercept redirects a workload's traffic to a local process. It is recreated
// automatically if its session expires.
type Intercept struct {
	s      *Session
	spec   InterceptSpec
	target netip.AddrPort
	done   chan struct{} // closed when the intercept ends

	// The remaining fields are guarded by s.mu.
	stage stage
	// served is set once the intercept has been active.
	served   bool
	changed  notify.Signal        // at every stage
	info     *sessionv1.Intercept // the manager's view; nil while creating or lost
	share    *messageShare        // derived from info; nil unless the workload uses the API for applications
	pods     podTracker
	nodeErr  *errs.Error // why a node is not connected, if any
	ports    map[portKey]*localPort
	leaseEnd time.Time        // zero without a lease
	passedAt time.Time        // of the last report of a request on an older connection
	losses   map[string]*loss // by reason
	warnings errs.Repeats
	// olderEvents counts the events that have named older connections.
	olderEvents map[carrierv1.Warning_Older]int
	err         error // why it ended; nil if by Close
}

// Intercept creates an intercept. It returns as soon as the manager has accepted
// it; use [Intercept.WaitActive] to wait for traffic. The intercept lasts until it
// or the session is closed.
func (s *Session) Intercept(ctx context.Context, spec InterceptSpec) (*Intercept, error) {
	if err := spec.Validate(); err != nil {
		return nil, err
	}
	if spec.Catch != nil && s.opts.Capture == nil {
		return nil, errs.Errorf(codes.InvalidArgument, "intercept %q: a catch needs SessionOptions.Capture", spec.Name)
	}
	spec.Namespace = cmp.Or(spec.Namespace, s.opts.Namespace)
	target, err := spec.resolveTarget(ctx)
	if err != nil {
		return nil, err
	}
	it := &Intercept{
		s: s, spec: spec, target: target, stage: stageCreating,
		done: make(chan struct{}), ports: map[portKey]*localPort{},
	}
	if err := s.register(it); err != nil {
		return nil, err
	}
	for {
		session := s.ID()
		err := it.create(ctx, session)
		if err == nil {
			it.CheckListeners() // a process that is running now may restart before its first connection
			return it, nil
		}
		// Retry only if the session was replaced during the attempt.
		if errs.Reason(err) != ReasonSessionNotFound || s.ID() == session {
			it.abandon()
			return nil, err
		}
	}
}

// register reserves the name of it, and allows its target to be dialed.
func (s *Session) register(it *Intercept) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch name := it.spec.Name; {
	case s.closed:
		return errs.Errorf(codes.Canceled, "create intercept %q: session is closed", name)
	case s.intercepts[name] != nil:
		return errs.New(codes.AlreadyExists, ReasonNameTaken, "intercept %q already exists in this session", name).
			WithHint("choose another name")
	}
	s.intercepts[it.spec.Name] = it
	return nil
}

// create creates the intercept on the manager.
func (it *Intercept) create(ctx context.Context, session string) error {
	s, spec := it.s, it.spec
	spec.Lease = it.remainingLease()
	info, err := s.api.CreateIntercept(ctx, spec.request(session, it.target.Addr()))
	if err != nil && it.spec.Catch != nil {
		return err // its user has neither asked for an intercept nor named it
	}
	if err != nil {
		return fmt.Errorf("create intercept %q: %w", it.spec.Name, err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.id != session:
		return errs.New(codes.NotFound, ReasonSessionNotFound, "create intercept %q: session expired", it.spec.Name)
	case it.stage.established(), it.stage.ended():
		return nil // adopted from the stream, or closed, in the meantime
	}
	if it.spec.Lease > 0 && it.leaseEnd.IsZero() {
		it.leaseEnd = time.Now().Add(it.spec.Lease)
	}
	it.setStageLocked(stageInactive)
	it.updateLocked(info)
	// The stream may have overtaken the response, and does not repeat itself.
	if s.latest != nil && s.latest.GetRevision() >= info.GetCreateRevision() {
		it.updateLocked(findIntercept(s.latest, it.spec.Name))
	}
	return nil
}

// remainingLease returns the lease to request. Recreating an intercept does not
// extend it.
func (it *Intercept) remainingLease() time.Duration {
	it.s.mu.Lock()
	defer it.s.mu.Unlock()
	if it.leaseEnd.IsZero() {
		return it.spec.Lease
	}
	return max(time.Until(it.leaseEnd), time.Second)
}

// Spec returns the specification that the intercept was created with.
func (it *Intercept) Spec() InterceptSpec { return it.spec }

// ID returns the ID that the manager assigned to the intercept. It is empty while the
// intercept is being recreated.
func (it *Intercept) ID() string { return it.Status().ID }

// Done returns a channel that is closed when the intercept ends.
func (it *Intercept) Done() <-chan struct{} { return it.done }

// Err returns the error that ended the intercept. It returns nil if the intercept
// is still running or was ended by Close.
func (it *Intercept) Err() error {
	it.s.mu.Lock()
	defer it.s.mu.Unlock()
	return it.err
}

// WaitActive waits until the intercept's pods redirect traffic and their nodes are
// connected. If only some do, it succeeds after an [EventWarning] about the remaining pods.
// It returns an error if the intercept ends or ctx is done first.
func (it *Intercept) WaitActive(ctx context.Context) error {
	for {
		it.s.mu.Lock()
		stage, served, err, changed := it.stage, it.served, it.err, it.changed.Next()
		it.s.mu.Unlock()
		switch {
		case served && errs.Reason(err) == ReasonLeaseExpired:
			return nil // it ran its course before this goroutine looked
		case err != nil:
			return err
		case stage.ended():
			return errs.New(codes.Canceled, ReasonRemoved, "intercept %q was removed", it.spec.Name)
		case stage == stageActive:
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return it.notActiveError(ctx)
		}
	}
}

func (it *Intercept) notActiveError(ctx context.Context) error {
	it.s.mu.Lock()
	defer it.s.mu.Unlock()
	cause := waitingForPods
	hint := "check that " + it.spec.Workload + " has ready pods (trivet list) and that their nodes are healthy (trivet doctor)"
	switch state := it.info.GetState(); {
	case state == sessionv1.Intercept_STATE_NO_PODS:
		cause, hint = it.info.GetError().GetMessage(), it.info.GetError().GetHint()
	case it.nodeErr != nil:
		cause, hint = it.nodeErr.Message, it.nodeErr.Hint
	case state == sessionv1.Intercept_STATE_ACTIVE:
		cause = waitingForTunnel
	}
	return errs.Errorf(errs.Code(context.Cause(ctx)), "intercept %q is not active: %s", it.spec.Name, cause).WithHint("%s", hint)
}

// Close removes the intercept from the manager. Call it even if the intercept has
// failed. Close does not wait for open connections.
func (it *Intercept) Close(ctx context.Context) error {
	if !it.abandon() {
		return nil
	}
	_, err := it.s.api.DeleteIntercept(ctx, &sessionv1.DeleteInterceptRequest{SessionId: it.s.ID(), Name: it.spec.Name})
	if err != nil && errs.Reason(err) != ReasonSessionNotFound {
		return fmt.Errorf("remove intercept %q: %w", it.spec.Name, err)
	}
	it.reportClosed()
	return nil
}

// abandon ends the intercept, and reports whether the manager may still have it.
func (it *Intercept) abandon() bool {
	it.s.mu.Lock()
	defer it.s.mu.Unlock()
	if it.stage == stageRemoved {
		return false
	}
	it.setStageLocked(stageRemoved)
	return true
}

func (it *Intercept) reportClosed() {
	it.emit(Event{Kind: EventRemoved, Message: "intercept " + it.spec.Name + " was removed"})
}

func (it *Intercept) emit(e Event) {
	e.Intercept = it.spec.Name
	it.s.emit(e)
}
