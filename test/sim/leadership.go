//go:build linux

package sim

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"trivet/actors"
	"trivet/cluster/consensus/replica"
	"trivet/cluster/presence"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/strict"
)

// leadership runs the leader's actor tree while its server is the leader.
type leadership struct {
	s *server
	// want is the term from the last notification, or 0 on a follower.
	want uint64
	// pending holds the terms of undelivered notifications, oldest first.
	pending []uint64

	tree         *actors.Leader
	rep          *replicator
	listening    bool // keepalives and attachments reach the tree
	stopping     *actors.Leader
	initializing bool // an InitCluster command is in flight
}

// notifyLeadership asynchronously signals that s leads term or, if term is 0, that
// it lost leadership.
func (s *server) notifyLeadership(term uint64) {
	l := &s.leadership
	l.pending = append(l.pending, term)
	s.afterRandom(30*time.Millisecond, func() {
		l.want = l.pending[0]
		l.pending = l.pending[1:]
		l.reconcile()
	})
}

// reconcile stops the tree of a stale term, or one that has failed, and then starts one for the wanted term.
func (l *leadership) reconcile() {
	switch {
	case l.tree != nil && (l.rep.term != l.want || l.rep.failed):
		l.listening = false
		l.s.view.SetListener(nil)
		l.stopping, l.tree = l.tree, nil
		fallthrough
	case l.stopping != nil:
		if l.stopping.Stop(canceledCtx) != nil {
			l.s.afterRandom(5*time.Millisecond, l.reconcile)
			return
		}
		l.stopping = nil
	}
	if l.want != 0 && l.tree == nil {
		l.startTree()
	}
}

// canceledCtx makes a blocking call return immediately.
var canceledCtx = func() context.Context {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return ctx
}()

// startTree starts the actor tree, first initializing the cluster if necessary.
func (l *leadership) startTree() {
	s := l.s
	if s.machine.Root().Meta().GetClusterId() == "" {
		if !l.initializing {
			l.initializing = true
			s.gateway.proposeInternal(&commandv1.Command{
				ExpectedTerm: l.want,
				Op: &commandv1.Command_InitCluster{InitCluster: &commandv1.InitCluster{
					ClusterId: "sim", DedupeKey: fmt.Appendf(nil, "%32s", s.log.id),
					Distrust: &commandv1.Distrust{Founding: true, SparesOffline: true},
				}},
			}, func() { l.initializing = false; l.reconcile() })
		}
		return
	}
	term := l.want
	rep := &replicator{s: s, term: term, startTime: s.w.now, startRevision: s.machine.Root().Revision()}
	l.rep = rep
	tree, err := actors.StartLeader(context.Background(), s.system, actors.Config{
		Term: term, Replicator: l.rep, Limits: limits(s.w.Inject),
		OnEscalate: func(err error) { s.afterRandom(time.Millisecond, func() { l.handleFailure(rep, err) }) },
	})
	if err != nil {
		s.w.failf("%s: %v", s.name, err)
		return
	}
	s.w.tracef("%s starts its actors for term %d at revision %d", s.name, term, s.machine.Root().Revision())
	l.tree, l.listening = tree, true
	s.view.SetListener(listener{s.w, tree})
}

// handleFailure replaces the tree of rep, which has escalated, and publishes that as a fact.
func (l *leadership) handleFailure(rep *replicator, err error) {
	s, w := l.s, l.s.w
	if !strings.Contains(err.Error(), strict.Planted) {
		w.failf("%s: leader of term %d failed: %v", s.name, rep.term, err)
	}
	w.counts.Escalations++
	w.notef("the actors of %s give up in term %d", s.name, rep.term)
	rep.failed = true
	s.condition.actorsFailed, s.condition.failedTerm = w.now, rep.term
	l.reconcile()
}

// abandon stops the trees of a crashed server without waiting.
func (l *leadership) abandon() {
	for _, t := range []*actors.Leader{l.tree, l.stopping} {
		if t != nil {
			_ = t.Stop(canceledCtx) // the caller waits by settling the stepper
		}
	}
}

// listener passes attachments to the tree.
type listener struct {
	w    *world
	tree *actors.Leader
}

func (l listener) SetAttachments(server, boot string, full bool, atts []presence.Attachment) {
	var out []actors.Attachment
	for _, a := range atts {
		if l.w.Inject == StickyOwner && a.DialStreams == 0 && !full {
			continue
		}
		out = append(out, actors.Attachment{
			SessionID: a.SessionID, DialStreams: a.DialStreams, WatchStreams: a.WatchStreams, EndedByPeer: a.EndedByPeer,
		})
	}
	l.tree.SetAttachments(server, boot, full, out)
}

func (l listener) DropServer(server string) { l.tree.DropServer(server) }

// replicator connects the actor tree of one term to its server. Only workers call
// its blocking methods.
type replicator struct {
	s    *server
	term uint64
	// startTime and startRevision record when the tree started.
	startTime     time.Duration
	startRevision uint64
	// failed is set once the tree has escalated.
	failed bool
}

var errServerDown = errors.New("server is down")

// Propose queues the commands and waits for them.
func (r *replicator) Propose(ctx context.Context, cmds ...*commandv1.Command) ([]*commandv1.Result, error) {
	s := r.s
	if !s.alive {
		return nil, errServerDown
	}
	for _, c := range cmds {
		c.Version = fsm.CommandVersion
		if c.GetExpectedTerm() != r.term {
			s.w.failf("%s proposed %s without its term", s.name, fsm.OperationName(c))
		}
	}
	s.w.history.checkProposal(r, cmds)
	p, err := s.propose(cmds)
	if err != nil {
		return nil, err
	}
	// A rollout takes many steps, and would otherwise leave little time with a stable leader.
	if cmds[0].GetAdvanceRollout() != nil || cmds[0].GetAssignInstances() != nil {
		s.w.maybeDisrupt(s, 6)
	} else {
		s.w.maybeDisrupt(s, 2)
	}
	s.maybePanic() // the commands may commit, and nobody learns of it
	s.stepper.Park(func() bool { return isClosed(p.Done()) || ctx.Err() != nil || !s.alive })
	if isClosed(p.Done()) {
		return p.Outcome()
	}
	return nil, fmt.Errorf("%w: %w", replica.ErrUnknownOutcome, context.DeadlineExceeded)
}

// ConfirmLeader waits for a quorum to confirm the term after the call began.
func (r *replicator) ConfirmLeader(ctx context.Context) error {
	s, w := r.s, r.s.w
	s.maybePanic()
	for range 20 {
		if !s.alive {
			return errServerDown
		}
		at := w.now + w.sched.between(time.Millisecond, 50*time.Millisecond)
		s.after(at-w.now, func() {})
		s.stepper.Park(func() bool { return w.now >= at || ctx.Err() != nil || !s.alive })
		if !s.alive || ctx.Err() != nil || !s.isLeader || s.log.term != r.term {
			break
		}
		if s.hasQuorum() {
			return nil
		}
	}
	return replica.ErrNotLeader
}

// hasQuorum reports whether s leads and can reach a quorum with no later term.
func (s *server) hasQuorum() bool {
	n := 0
	for _, o := range s.w.servers {
		if o == s || (o.alive && !o.paused && s.w.canReach(s, o) && s.w.canReach(o, s) && o.log.term <= s.log.term) {
			n++
		}
	}
	return s.isLeader && n >= s.w.quorum()
}

// Root returns the current state.
func (r *replicator) Root() *fsm.Root {
	r.s.maybePanic()
	return r.s.machine.Root()
}

// Watch returns a cursor over the changes after a revision.
func (r *replicator) Watch(after uint64) *fsm.Cursor {
	if r.s.shadow != nil {
		return r.s.shadow.WatchFrom(r.s.shadow.Root())
	}
	return r.s.machine.Watch(after)
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
