package actors

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"trivet/fsm"
	"trivet/internal/actor"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Config configures a Leader.
type Config struct {
	// Term is the Raft term. Every command carries it and is rejected in any other.
	Term uint64
	// Replicator must have applied everything that was committed before the
	// term began.
	Replicator Replicator
	// Now returns the time with which the times in the state are compared. The default
	// is the wall clock of the actor system.
	Now func() time.Time
	// Logger may be nil.
	Logger *slog.Logger
	// Limits holds the timeouts. The zero value selects DefaultLimits.
	Limits Limits
	// OnEscalate, if not nil, is called once, on its own goroutine, after the actor
	// tree has failed and stopped. It may call Stop.
	OnEscalate func(error)
}

// Leader is the actor tree of one leadership term.
type Leader struct {
	cfg Config
	sys *actor.System
	log *slog.Logger

	clock         *clock
	startRevision uint64
	sessions      *sessions
	attachments   *attachments
	counters      counters
	ready         chan struct{} // closed by the projector

	// Work for the projector: owners holds the IDs whose dial streams changed, and
	// dirty the rows to reconcile.
	owners    set[string]
	dirty     set[rowKey]
	directory directory // owned by the projector

	// expiries holds the requests of the agents' actors for the janitor.
	expiries set[expiry]

	// The groups are set when the root starts, before anything uses them.
	agents, intercepts, modules, questions, nodes *actor.Group

	projector atomic.Pointer[actor.Ref[projectorMsg]]

	deposed atomic.Bool   // a newer term was seen
	fenced  chan struct{} // closed once deposed is set
	root    actor.Ref[rootMsg]
	ended   chan struct{} // closed when the tree has stopped
}

// StartLeader starts the actor tree for a term under sys. It does not wait for the
// actors; see [Leader.Ready]. ctx applies only to the call. The error wraps
// [actor.ErrStopped] if sys is shutting down. The caller must call Stop.
func StartLeader(ctx context.Context, sys *actor.System, cfg Config) (*Leader, error) {
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("start leader of term %d: %w", cfg.Term, err)
	}
	if cfg.Limits == (Limits{}) {
		cfg.Limits = DefaultLimits()
	}
	if cfg.Term == 0 || cfg.Replicator == nil {
		return nil, errors.New("start leader: Term and Replicator are required")
	}
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	if cfg.Now == nil {
		cfg.Now = sys.Now
	}
	l := &Leader{
		cfg:           cfg,
		sys:           sys,
		log:           cfg.Logger.With("term", cfg.Term),
		clock:         newClock(cfg.Limits, sys.Elapsed),
		startRevision: cfg.Replicator.Root().Revision(),
		ready:         make(chan struct{}),
		directory:     make(directory),
		fenced:        make(chan struct{}),
		ended:         make(chan struct{}),
	}
	l.sessions = newSessions(l.clock, &l.cfg.Limits, cfg.Replicator.Root)
	l.attachments = newAttachments(l.clock, attachmentEvents{
		Attached: func(id string) { l.sessions.observe(id, sessionAttached) },
		Ended: func(id string) {
			// The deadline may now be earlier than the timer of the session's actor.
			if l.sessions.observe(id, sessionEnded) {
				l.dirty.add(rowKey{fsm.TableSessions, id})
			}
		},
		Detached: func(id string, seen bool) {
			if seen {
				l.sessions.observe(id, sessionDetached)
			} else {
				l.sessions.observe(id, sessionLost)
			}
		},
		Owner: l.owners.add,
		Exists: func(id string) bool {
			if node, ok := parseNodeStream(id); ok {
				_, ok = cfg.Replicator.Root().Node(node)
				return ok
			}
			_, ok := cfg.Replicator.Root().Session(id)
			return ok
		},
	})
	var err error
	l.root, err = actor.Spawn(sys, actor.Spec[rootMsg]{
		Name:    TreeName(cfg.Term),
		Kind:    "leader",
		Restart: actor.RestartPolicy{Intensity: actor.NoRestart, OnExceed: actor.FailOwner},
		New:     func() actor.Behavior[rootMsg] { return &root{l} },
	})
	if err != nil {
		return nil, fmt.Errorf("start leader of term %d: %w", cfg.Term, err)
	}
	sys.Go(l.watchEnd)
	return l, nil
}

// TreeName returns the name of the root actor of a term, with which the dotted names of all others begin.
func TreeName(term uint64) string { return fmt.Sprintf("leader@%d", term) }

// watchEnd stops the tree when the term ends, closes l.ended and escalates a
// failure. It is the leader's last goroutine.
func (l *Leader) watchEnd(ctx context.Context) {
	// ctx is never canceled, so Await cannot fail.
	_ = actor.Await(ctx, l.fenced, l.root.Done())
	l.root.RequestStop()
	_ = actor.Await(ctx, l.root.Done(), nil)
	close(l.ended)
	err := l.root.Err()
	if !errors.Is(err, actor.ErrFailed) {
		return // stopped on request or fenced
	}
	l.log.Error("leader actors failed", "err", err)
	if l.cfg.OnEscalate != nil {
		l.cfg.OnEscalate(err)
	}
}

// Stop stops the tree, cancels its proposals and waits for it. If ctx is done
// first, Stop returns its error and shutdown continues in the background. Stop may
// be called more than once.
func (l *Leader) Stop(ctx context.Context) error {
	l.root.RequestStop()
	if isDone(l.ended) {
		return nil // even if ctx is done too
	}
	select {
	case <-l.ended:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("stop leader of term %d: %w", l.cfg.Term, ctx.Err())
	}
}

// Ready returns a channel that is closed once all rows that existed at the start
// have been loaded. It stays open if the leader stops first.
func (l *Leader) Ready() <-chan struct{} { return l.ready }

// Touch records a Remain heartbeat and reports whether the session exists.
// lastActivity is the time of a client's last activity, or zero for now. Touch
// never waits for an actor.
func (l *Leader) Touch(sessionID string, lastActivity time.Time) bool {
	var activity int64
	if !lastActivity.IsZero() {
		activity = lastActivity.UnixNano()
	}
	wall := l.sys.Now().UnixNano()
	ok := l.sessions.touch(sessionID, activity, wall)
	if !ok {
		// The projector may not have reached the session yet. The heartbeat still counts.
		l.sessions.load(sessionID)
		ok = l.sessions.touch(sessionID, activity, wall)
	}
	return ok
}

// SetAttachments replaces the stream counts of the given sessions on a server. A
// new boot ID discards the server's earlier reports. If full is set, omitted
// sessions have no streams on that server.
func (l *Leader) SetAttachments(server, boot string, full bool, atts []Attachment) {
	l.attachments.set(server, boot, full, atts)
	l.kickProjector()
}

// DropServer discards the streams of an unreachable server. Session deadlines are
// unaffected, and intercept owners and nodes get a grace period to reconnect.
func (l *Leader) DropServer(server string) {
	l.attachments.drop(server)
	l.kickProjector()
}

// kickProjector makes the projector process owners and dirty. It needs no kick if
// its mailbox is full or it has not started.
func (l *Leader) kickProjector() {
	if ref := l.projector.Load(); ref != nil {
		_ = ref.Offer(kicked)
	}
}

// propose stamps cmds with the term and proposes them. It blocks, so actors must
// call it from a worker, whose context bounds it.
func (l *Leader) propose(ctx context.Context, cmds []*commandv1.Command) outcome {
	if l.deposed.Load() {
		return outcomeUnknown
	}
	for _, c := range cmds {
		c.Version = fsm.CommandVersion
		c.ExpectedTerm = l.cfg.Term
	}
	results, err := l.cfg.Replicator.Propose(ctx, cmds...)
	if err != nil {
		l.log.Debug("proposal outcome unknown", "commands", len(cmds), "err", err)
		return outcomeUnknown
	}
	for _, r := range results {
		switch {
		case r.Reason == fsm.ReasonStaleTerm:
			// Another server leads, and every later proposal would fail too.
			l.fence()
			return outcomeUnknown
		case r.Code != commandv1.Code_CODE_OK:
			l.counters.rejected.Add(1)
			l.log.Debug("proposal rejected", "reason", r.Reason, "message", r.Message)
			return outcomeRejected
		}
	}
	return outcomeApplied
}

// confirmLeadership reports whether a quorum still recognizes this leader.
func (l *Leader) confirmLeadership(ctx context.Context) bool {
	if l.deposed.Load() {
		return false
	}
	if err := l.cfg.Replicator.ConfirmLeader(ctx); err != nil {
		l.log.Debug("leadership is not confirmed", "err", err)
		return false
	}
	return true
}

// fence stops the tree because a newer term has begun. The server must still call
// Stop.
func (l *Leader) fence() {
	if l.deposed.CompareAndSwap(false, true) {
		l.log.Warn("term ended; stopping leader actors")
		close(l.fenced)
	}
}
