//go:build linux

package engine

import (
	"context"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/fsm"
	"trivet/internal/errs"
	peerv1 "trivet/proto/trivet/peer/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
)

// A Level is the consistency level of a read.
type Level int

// Consistency levels.
const (
	// Default returns a state at least as new as the caller last saw.
	Default Level = iota
	// Stale returns the local state, however old.
	Stale
	// Linearizable shows every write acknowledged before the read began.
	Linearizable
	// Latest is Linearizable, or Stale on a server that cannot expect a leader.
	Latest
)

// ParseLevel parses a MetaConsistency value.
func ParseLevel(s string) (Level, error) {
	switch s {
	case "", "default":
		return Default, nil
	case "stale":
		return Stale, nil
	case "linearizable":
		return Linearizable, nil
	}
	return 0, errs.Errorf(codes.InvalidArgument, "unknown consistency level %s", strconv.Quote(s)).
		WithHint("use stale, default or linearizable")
}

const (
	// seenRevisionTimeout bounds a default read's wait before it consults the leader.
	seenRevisionTimeout = 2 * time.Second
	// catchUpTimeout bounds the wait to reach the leader's revision.
	catchUpTimeout = 5 * time.Second
	// readAttemptTimeout bounds one query to the leader. It is short because many
	// reads share the query.
	readAttemptTimeout = 2 * time.Second
)

// Read returns a state that satisfies level. seen is the caller's latest revision,
// or 0 if unknown. At any level, it needs a leader unless [Engine.KnowsState].
func (e *Engine) Read(ctx context.Context, level Level, seen uint64) (*fsm.Root, error) {
	switch {
	case !e.KnowsState():
		root, err := e.readLinearizable(ctx, seen)
		if errs.Reason(err) == reasonNoLeader {
			return nil, errStateUnknown()
		}
		return root, err
	case level == Stale, level == Latest && e.isWithoutLeader():
		return e.Root(), nil
	case level == Default && seen > 0:
		wctx, cancel := context.WithTimeout(ctx, seenRevisionTimeout)
		err := e.cfg.Replica.WaitRevision(wctx, seen)
		cancel()
		if err == nil {
			return e.Root(), nil
		}
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	return e.readLinearizable(ctx, seen)
}

func (e *Engine) readLinearizable(ctx context.Context, seen uint64) (*fsm.Root, error) {
	rev, err := e.reads.Do(ctx)
	switch {
	case err != nil && e.ctx.Err() != nil:
		return nil, errStopping()
	case err != nil:
		return nil, transportError(err)
	}
	if seen > rev {
		// No server can have served a revision beyond the leader's.
		return nil, errs.New(codes.FailedPrecondition, "REVISION_AHEAD",
			"the caller has seen revision %d, the manager is at %d", seen, rev).
			WithHint("the revision predates a restore or belongs to another cluster; retry without it")
	}
	wctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	if err := e.cfg.Replica.WaitRevision(wctx, rev); err != nil {
		return nil, errs.New(codes.Unavailable, "BEHIND", "this server has not reached revision %d: %w", rev, err).
			WithHint("try again, or choose another server with --server")
	}
	e.confirmed.Store(new(time.Now()))
	return e.Root(), nil
}

// KnowsState reports whether the local state is the last that this server has had. After a restart it
// is only a snapshot, or empty, until a leader says which entries of the log are committed.
func (e *Engine) KnowsState() bool {
	if e.confirmed.Load() != nil || e.cfg.Replayed == nil {
		return true
	}
	// A halted server gets no further than its last good state.
	return e.Root().Meta().GetClusterId() != "" && (e.cfg.Replayed() || e.cfg.Halted() != nil)
}

func errStateUnknown() error {
	return errs.New(codes.Unavailable, reasonNoLeader, "the cluster's state is not known: the server has had no leader since it started").
		WithHint("a majority of the servers must be up and connected; see `trivet doctor`").WithRetry(time.Second)
}

func (e *Engine) isWithoutLeader() bool {
	return e.cfg.Halted() != nil || (e.cfg.CutOff != nil && e.cfg.CutOff())
}

// CaughtUp reports whether the local state includes every write that was committed
// before this process started.
func (e *Engine) CaughtUp() bool { return e.caughtUpAt(e.Root()) }

func (e *Engine) caughtUpAt(root *fsm.Root) bool {
	row, _ := root.Server(e.cfg.Replica.ID())
	return row.GetBootId() == e.cfg.BootID || e.confirmed.Load() != nil
}

// ReadRevisionLocal returns the linearizable revision. It fails unless this server
// is the leader.
func (e *Engine) ReadRevisionLocal(ctx context.Context) (uint64, error) {
	rev, err := e.cfg.Replica.ReadRevision(ctx)
	return rev, transportError(err)
}

func (e *Engine) readRevision(ctx context.Context) (uint64, error) {
	return callLeader(ctx, e,
		func(ctx context.Context) (uint64, error) {
			ctx, cancel := context.WithTimeout(ctx, readAttemptTimeout)
			defer cancel()
			return e.cfg.Replica.ReadRevision(ctx)
		},
		func(ctx context.Context, c peersvc.PeerClient) (uint64, error) {
			ctx, cancel := context.WithTimeout(ctx, readAttemptTimeout)
			defer cancel()
			resp, err := c.ReadRevision(ctx, &peerv1.ReadRevisionRequest{})
			e.NoteCommit(resp.GetCommitted())
			return resp.GetRevision(), err
		}, retriableWrite)
}
