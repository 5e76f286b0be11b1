//go:build linux

// This file runs the leader's actors (package actors) while this server is the Raft
// leader, and connects them to the replica, the engine and the presence view.

package cluster

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	"trivet/actors"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/consensus/replica"
	"trivet/cluster/presence"
	"trivet/fsm"
	"trivet/internal/actor"
	"trivet/internal/auth/pki"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	stopTimeout = 10 * time.Second
	// restartDelay is the wait before failed actors restart on a server that is
	// still the leader.
	restartDelay = time.Second
	dedupeKeyLen = 32
)

// leaderConfig configures a leaderRunner. All fields are required.
type leaderConfig struct {
	Server  pki.ID
	Raft    *replica.Replica
	Machine *fsm.Machine
	Engine  *engine.Engine
	View    *presence.View
	Limits  actors.Limits
	Logger  *slog.Logger
	// Supersede starts the restore epoch of a new cluster at the Unix time, not at zero.
	// Nodes that have state from an earlier cluster then follow the new cluster.
	Supersede bool
	// HasServed is set if the server's credentials are known to have served a cluster.
	HasServed bool
	// ReissuedAt is the result of [provision.ReadReissued] for them.
	ReissuedAt int64
}

// A leaderRunner starts and stops the leader's actors as leadership changes.
type leaderRunner struct {
	cfg      leaderConfig
	log      *slog.Logger
	system   *actor.System
	failures chan failure
	restart  chan struct{}
	failed   atomic.Pointer[time.Time] // of the latest failure in this term, if any

	// Owned by Run.
	term   uint64
	active *actors.Leader   // nil while the actors are stopped
	retry  <-chan time.Time // non-nil while a restart is scheduled
}

// A failure is an error that the supervisors of a term could not handle.
type failure struct {
	tree string // as actors.TreeName
	err  error
}

// newLeaderRunner returns a leaderRunner with its own actor system. The caller must call Close.
func newLeaderRunner(cfg leaderConfig) *leaderRunner {
	r := &leaderRunner{cfg: cfg, log: cfg.Logger, failures: make(chan failure, 1), restart: make(chan struct{}, 1)}
	r.system = actor.NewSystem(actor.Options{Name: cfg.Server.Name, Logger: cfg.Logger, OnHung: func(hung *actor.HungError) {
		tree, _, _ := strings.Cut(hung.Actor, ".")
		r.report(failure{tree, hung})
	}})
	return r
}

// Close shuts down the actor system. Run must not be running.
func (r *leaderRunner) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	if err := r.system.Shutdown(ctx); !errors.Is(err, actor.ErrHung) {
		return err
	}
	return nil // the watchdog has reported that actor
}

// Escalate reports that the actors of term have failed. It does not block;
// concurrent reports are coalesced.
func (r *leaderRunner) Escalate(term uint64, err error) {
	r.report(failure{actors.TreeName(term), err})
}

func (r *leaderRunner) report(f failure) {
	select {
	case r.failures <- f:
	default:
	}
}

// RestartAfterRestores restarts the actors whenever the state has been replaced, until ctx is done.
// As after a failover, every session gets a full expiry period.
func (r *leaderRunner) RestartAfterRestores(ctx context.Context) {
	root := r.cfg.Machine.Root()
	cursor := r.cfg.Machine.WatchFrom(root)
	noEvent := func(*fsm.Root, fsm.Event) bool { return false } // a replacement wakes every cursor
	for {
		select {
		case <-cursor.WaitFor("", noEvent):
		case <-ctx.Done():
			return
		}
		previous := root.Epoch()
		root = cursor.Next().Root
		if root.Epoch() == previous {
			continue
		}
		select {
		case r.restart <- struct{}{}:
		default:
		}
	}
}

// IsFailing reports whether the actors of the present term have just failed.
func (r *leaderRunner) IsFailing() bool {
	failed := r.failed.Load()
	return failed != nil && r.cfg.Raft.IsLeader() && time.Since(*failed) < actor.Probation
}

// Run follows leadership changes until ctx is done or the replica is closed.
func (r *leaderRunner) Run(ctx context.Context) {
	defer r.stop(ctx)
	if r.term != 0 {
		r.retryStart(ctx) // an earlier run has panicked
	}
	for {
		select {
		case l, ok := <-r.cfg.Raft.Leadership():
			if !ok {
				return
			}
			r.handleLeadership(ctx, l)
		case <-ctx.Done():
			return
		case f := <-r.failures:
			// A report may outlive the actors that it is about.
			if r.active != nil && f.tree == actors.TreeName(r.term) {
				r.handleFailure(ctx, f.err)
			}
		case <-r.restart:
			if r.active != nil {
				r.stop(ctx)
				r.start(ctx)
			}
		case <-r.retry:
			r.retryStart(ctx)
		}
	}
}

// handleLeadership stops the actors of the previous term, and starts new ones if this server leads.
func (r *leaderRunner) handleLeadership(ctx context.Context, l replica.Leadership) {
	r.failed.Store(nil)
	r.stop(ctx)
	r.term, r.retry = l.Term, nil
	if l.Established {
		r.log.Info("leading", "term", r.term)
		r.start(ctx)
	} else {
		r.log.Info("no longer the leader", "term", r.term)
	}
}

// retryStart starts the actors again after a failure, unless another server has taken over.
func (r *leaderRunner) retryStart(ctx context.Context) {
	r.retry = nil
	if r.cfg.Raft.LeaderTerm() == r.term {
		r.start(ctx)
	}
}

func (r *leaderRunner) start(ctx context.Context) {
	if err := r.initCluster(ctx); err != nil {
		r.handleFailure(ctx, fmt.Errorf("initialize cluster: %w", err))
		return
	}
	term := r.term
	active, err := actors.StartLeader(ctx, r.system, actors.Config{
		Term: term, Replicator: replicator{r.cfg.Machine, r.cfg.Raft, r.cfg.Engine.Version}, Limits: r.cfg.Limits, Now: r.cfg.Raft.Now,
		Logger: r.log.With("component", "leader", "term", term), OnEscalate: func(err error) { r.Escalate(term, err) },
	})
	if err != nil {
		r.handleFailure(ctx, err)
		return
	}
	r.active = active
	r.cfg.View.SetListener(presenceListener{active})
	r.cfg.Engine.SetToucher(active)
}

func (r *leaderRunner) stop(ctx context.Context) { r.stopWithin(ctx, stopTimeout) }

// stopWithin stops the actors. Those that outlast timeout can start no more workers, and so propose nothing.
func (r *leaderRunner) stopWithin(ctx context.Context, timeout time.Duration) {
	if r.active == nil {
		return
	}
	r.cfg.Engine.SetToucher(nil)
	r.cfg.View.SetListener(nil)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeout)
	defer cancel()
	if err := r.active.Stop(ctx); err != nil {
		r.log.Error("failed to stop leader actors", "err", err)
	}
	r.active = nil
}

// handleFailure publishes the failure, and schedules a local restart in case no better server takes over.
func (r *leaderRunner) handleFailure(ctx context.Context, err error) {
	r.log.Error("leader actors failed", "term", r.term, "err", err)
	// This comes first, because a hung actor never stops, and may hold a lock that stopping the others needs.
	r.failed.Store(new(time.Now()))
	r.stopWithin(ctx, restartDelay)
	r.retry = time.After(restartDelay)
}

// initCluster proposes the first command of a new cluster, if necessary.
func (r *leaderRunner) initCluster(ctx context.Context) error {
	if r.cfg.Machine.Root().Meta().GetClusterId() != "" {
		return nil
	}
	key := make([]byte, dedupeKeyLen)
	_, _ = rand.Read(key) // never fails
	id := r.cfg.Server.Cluster
	op := &commandv1.InitCluster{ClusterId: id, DedupeKey: key}
	if r.cfg.Supersede {
		op.RestoreEpoch = uint64(time.Now().Unix())
	} else {
		// Outside Kubernetes, the CA may have had other servers, with their own denials.
		op.Distrust = &commandv1.Distrust{
			Founding: true, LimitsOperators: true, SparesOffline: !r.cfg.HasServed, OperatorCutoff: r.cfg.ReissuedAt,
		}
	}
	results, err := r.cfg.Raft.Propose(ctx, []*commandv1.Command{{
		Version: 1, ExpectedTerm: r.term, // no server has said yet what it supports
		Op: &commandv1.Command_InitCluster{InitCluster: op},
	}})
	if err != nil {
		return err
	}
	if res := results[0]; res.GetCode() != commandv1.Code_CODE_OK {
		return fmt.Errorf("%s: %s", res.GetCode(), res.GetMessage())
	}
	r.log.Info("initialized cluster", "id", id, "revision", results[0].GetRevision())
	return nil
}

// replicator implements actors.Replicator.
type replicator struct {
	*fsm.Machine
	raft           *replica.Replica
	commandVersion func() uint32
}

func (r replicator) Propose(ctx context.Context, cmds ...*commandv1.Command) ([]*commandv1.Result, error) {
	version := r.commandVersion()
	for _, c := range cmds {
		c.Version = version
	}
	return r.raft.Propose(ctx, cmds)
}

func (r replicator) ConfirmLeader(ctx context.Context) error {
	_, err := r.raft.ReadRevision(ctx)
	return err
}

// presenceListener forwards changes in the presence view to the actors.
type presenceListener struct{ *actors.Leader }

func (l presenceListener) SetAttachments(server, boot string, full bool, atts []presence.Attachment) {
	out := make([]actors.Attachment, len(atts))
	for i, a := range atts {
		out[i] = actors.Attachment{
			SessionID:    a.SessionID,
			DialStreams:  a.DialStreams,
			WatchStreams: a.WatchStreams,
			EndedByPeer:  a.EndedByPeer,
		}
	}
	l.Leader.SetAttachments(server, boot, full, out)
}
