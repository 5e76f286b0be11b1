//go:build linux

package carrierapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/auth/grants"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/egress"
	"trivet/fsm"
	"trivet/internal/config/settings"
	"trivet/internal/errs"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/runtime/panics"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
)

const (
	// roundInterval bounds the delay before a change outside the replicated state takes
	// effect. It is short enough to find the result of a slow review in the cache.
	roundInterval = time.Second
	// changeDelay lets one round cover a burst of changes.
	changeDelay = 50 * time.Millisecond
	// confirmTimeout bounds the read that confirms denials. The node then tries another server.
	confirmTimeout = 5 * time.Second
	// A response ends with the decision that exceeds maxResponseBytes, well below gRPC's
	// limit of 4 MiB. decisionOverhead is the size of a map entry.
	maxResponseBytes, decisionOverhead = 512 << 10, 16
	maxDenialLength                    = 512
)

var (
	errRevoked     = errs.New(codes.PermissionDenied, "POD_ACCESS_REVOKED", "access to the workload was revoked")
	errNoneVisible = errs.New(codes.PermissionDenied, "POD_ACCESS_REVOKED", "the permission observe was revoked")
)

// A verdict is the outcome of a check.
type verdict uint8

const (
	unchecked verdict = iota
	allowed
	denied
	undecided
)

// A heldAccess is an access of a HoldAccess stream.
type heldAccess struct {
	id     uint64
	access *carrierv1.Access
	sent   verdict // the verdict last sent to the node
	err    error   // the result of the latest check
	// For an observer, view is the latest result and sentView the view last sent to the node.
	view, sentView *carrierv1.View
}

// isSent reports whether the node knows the result of the latest check.
func (h *heldAccess) isSent() bool {
	return h.verdict() == h.sent && (h.sent != allowed || proto.Equal(h.view, h.sentView))
}

// takeDecision returns the result of the latest check and marks it as sent.
func (h *heldAccess) takeDecision() *carrierv1.AccessDecision {
	h.sent, h.sentView = h.verdict(), h.view
	switch h.sent {
	case allowed:
		return &carrierv1.AccessDecision{Allowed: true, View: h.view}
	case denied:
		denial := ToProblem(errs.From(h.err))
		denial.Message = fmt.Sprintf("%.*s", maxDenialLength, denial.GetMessage())
		return &carrierv1.AccessDecision{Denial: denial}
	}
	return new(carrierv1.AccessDecision)
}

func (h *heldAccess) verdict() verdict {
	switch {
	case h.err == nil:
		return allowed
	case grants.IsDenied(h.err), errs.Code(h.err) == codes.NotFound:
		return denied
	}
	return undecided
}

// HoldAccess checks the accesses of a node for as long as it holds them.
func (s *Service) HoldAccess(stream carriersvc.Carriers_HoldAccessServer) error {
	ctx, fail := context.WithCancelCause(stream.Context())
	defer fail(nil)
	held := newHeldAccesses()
	go func() {
		defer panics.Recover(fail)
		fail(held.receive(stream))
	}() // ends with the stream
	c := &accessChecker{s: s, stream: stream, held: held}
	for {
		// An empty stream waits only for requests.
		if held.isEmpty() {
			c.cursor = nil
		}
		var changed <-chan struct{}
		var due <-chan time.Time
		if c.cursor != nil {
			changed, due = c.cursor.Wait(), time.After(time.Until(c.nextRound))
		}
		var err error
		select {
		case <-held.wake:
			err = c.decideAdded()
		case <-changed:
			err = c.handleChanges()
		case <-due:
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-s.cfg.Stopping:
			return errStopping
		}
		if err != nil {
			return err
		}
		// A round follows every wakeup of the loop, so that a flood of requests cannot postpone it.
		if err := c.runRoundIfDue(); err != nil {
			return err
		}
	}
}

// An accessChecker schedules the checks of one HoldAccess stream. A round checks all of its accesses.
type accessChecker struct {
	s      *Service
	stream carriersvc.Carriers_HoldAccessServer
	held   *heldAccesses
	// cursor is nil while the stream holds no access. There are no rounds then.
	cursor    *fsm.Cursor
	nextRound time.Time
}

// decideAdded decides the accesses that the node has added, and starts the rounds.
func (c *accessChecker) decideAdded() error {
	if c.cursor == nil {
		c.cursor = c.s.cfg.Core.WatchFrom(c.s.cfg.Core.Root())
		c.nextRound = time.Now().Add(roundInterval)
	}
	return c.s.decide(c.stream, c.held.takeAdded(), false)
}

// handleChanges decides the accesses that the latest changes have ended, and brings the next round forward
// if the changes may affect others.
func (c *accessChecker) handleChanges() error {
	batch := c.cursor.Next()
	if slices.ContainsFunc(batch.Events, mayChangeAccess) && time.Until(c.nextRound) > changeDelay {
		c.nextRound = time.Now().Add(changeDelay)
	}
	ended := c.held.findEnded(batch.Events)
	if len(ended) == 0 {
		return nil
	}
	return c.s.decide(c.stream, ended, false)
}

func (c *accessChecker) runRoundIfDue() error {
	if c.cursor == nil || time.Now().Before(c.nextRound) {
		return nil
	}
	c.nextRound = time.Now().Add(roundInterval)
	return c.s.decide(c.stream, c.held.all(), true)
}

func mayChangeAccess(e fsm.Event) bool {
	isNetwork := e.Table == fsm.TableConfig && settings.IsNetwork(e.Key)
	return e.Table == fsm.TablePolicies || e.Table == fsm.TableIdentities || isNetwork
}

// decide checks accesses and sends the decisions that have changed. all says that they are
// all of the stream's.
func (s *Service) decide(stream carriersvc.Carriers_HoldAccessServer, accesses []*heldAccess, all bool) error {
	if err := s.checkLeader(); err != nil {
		// The error makes the node look for a server that can renew its leases.
		return cmp.Or(s.sendProvisional(stream, accesses), err)
	}
	ctx := stream.Context()
	s.recheckAll(ctx, accesses)
	changed := slices.DeleteFunc(accesses, (*heldAccess).isSent)
	if err := s.confirmDenials(ctx, changed); err != nil {
		return err
	}
	for decisions := range takeDecisions(changed) {
		if err := stream.Send(&carrierv1.HoldAccessResponse{Decisions: decisions}); err != nil {
			return err
		}
	}
	if !all {
		return nil
	}
	return stream.Send(&carrierv1.HoldAccessResponse{Confirmed: true})
}

// sendProvisional tells the node which accesses the last state allows, if there is no leader to wait for. It
// sends no denials, because nothing can confirm them.
func (s *Service) sendProvisional(stream carriersvc.Carriers_HoldAccessServer, accesses []*heldAccess) error {
	if !s.cfg.UseLastState() {
		return nil
	}
	s.recheckAll(stream.Context(), accesses)
	staleness := int64(s.cfg.Core.Staleness())
	for decisions := range takeDecisions(slices.DeleteFunc(accesses, func(h *heldAccess) bool { return h.verdict() != allowed })) {
		if err := stream.Send(&carrierv1.HoldAccessResponse{Provisional: decisions, Staleness: staleness}); err != nil {
			return err
		}
	}
	return nil
}

// takeDecisions yields the decisions about accesses by ID, in parts that fit a response.
func takeDecisions(accesses []*heldAccess) iter.Seq[map[uint64]*carrierv1.AccessDecision] {
	return func(yield func(map[uint64]*carrierv1.AccessDecision) bool) {
		for len(accesses) > 0 {
			decisions := make(map[uint64]*carrierv1.AccessDecision)
			for size := 0; size < maxResponseBytes && len(accesses) > 0; accesses = accesses[1:] {
				decision := accesses[0].takeDecision()
				decisions[accesses[0].id] = decision
				size += decisionOverhead + proto.Size(decision)
			}
			if !yield(decisions) {
				return
			}
		}
	}
}

// confirmDenials checks the denied accesses again on the latest state. A server that is
// catching up may not have their policies or intercepts yet.
func (s *Service) confirmDenials(ctx context.Context, accesses []*heldAccess) error {
	denials := slices.DeleteFunc(slices.Clone(accesses), func(h *heldAccess) bool { return h.verdict() != denied })
	if len(denials) == 0 {
		return nil
	}
	readCtx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()
	if _, err := s.cfg.Core.Read(readCtx, engine.Linearizable, 0); err != nil {
		return err
	}
	s.recheckAll(ctx, denials)
	return nil
}

func (s *Service) recheckAll(ctx context.Context, accesses []*heldAccess) {
	ctx, cancel := grants.WithNodeRecheck(ctx)
	defer cancel()
	network := sync.OnceValue(s.cfg.Network)
	grants.CheckEach(accesses, func(h *heldAccess) {
		if h.access.GetObserver() {
			h.err = s.recheckView(ctx, h)
		} else {
			h.err = s.recheck(ctx, h.access, network)
		}
	})
}

// recheck decides an access on the local state. A user keeps an access unless it is
// definitely denied, so an outage of the API server ends no connections.
func (s *Service) recheck(ctx context.Context, a *carrierv1.Access, network func() egress.Network) error {
	sub := grants.Subject{Identity: a.GetClient(), User: kubeapi.User(a.GetUser())}
	switch {
	case a.GetIntercept() != "":
		return s.recheckIntercept(ctx, a)
	case a.GetSessionId() != "":
		return s.cfg.RecheckClient(ctx, a)
	case a.GetVerb() == "":
		if err := s.cfg.Access.CheckRole(ctx, sub); grants.IsDenied(err) {
			return err
		}
	case grants.IsDenied(s.cfg.Access.Check(ctx, sub, toRequest(a.GetWorkload(), a.GetVerb()))):
		return errRevoked
	case a.GetDestination() != "" && !s.isStillRouted(ctx, a, network()):
		return errRevoked
	}
	return nil
}

// recheckIntercept answers any node, because its pod may be gone while connections drain. The ID
// contains a secret session, and the answer says only whether the intercept lasts.
func (s *Service) recheckIntercept(ctx context.Context, a *carrierv1.Access) error {
	row, ok := s.cfg.Core.Root().Intercept(a.GetIntercept())
	reused := a.GetCreateRevision() != 0 && a.GetCreateRevision() != row.GetCreateRevision()
	if !ok || row.GetRevoked() || reused {
		return errs.New(codes.NotFound, "INTERCEPT_NOT_FOUND", "the intercept has ended")
	}
	if parent, ok := s.cfg.Core.Root().Intercept(row.GetParent()); ok {
		row = parent // it has the owner's current login
	}
	// The leader revokes the intercept, and tells its owner why. If it fails to, the lease runs out.
	if grants.IsDenied(s.cfg.Access.CheckIntercept(ctx, grants.Owner(row), row)) {
		return errors.New("the intercept is about to be revoked")
	}
	return nil
}

// recheckView updates the view of an observer.
func (s *Service) recheckView(ctx context.Context, h *heldAccess) error {
	v, err := s.cfg.Access.View(ctx, grants.Subject{Identity: h.access.GetClient(), User: kubeapi.User(h.access.GetUser())}, h.view)
	if err != nil {
		return err
	}
	h.view = v
	if len(v.GetRules()) == 0 {
		return errNoneVisible
	}
	return nil
}
