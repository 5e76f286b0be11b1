//go:build linux

package engine

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/audit"
	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
)

// leaderTimeout is how long a call waits for a leader.
const leaderTimeout = 5 * time.Second

// retryInterval separates attempts. It is constant to keep failover fast, and a
// leader change cuts it short.
const retryInterval = 10 * time.Millisecond

// Replica is the subset of the Raft replica that the engine uses.
type Replica interface {
	ID() string
	IsLeader() bool
	Leader() (id, address string)
	Term() uint64
	Propose(ctx context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error)
	ReadRevision(ctx context.Context) (uint64, error)
	WaitRevision(ctx context.Context, revision uint64) error
	Applied() replica.Position
	NoteCommit(replica.Position)
}

// Peers provides clients for the other servers.
type Peers interface {
	Client(address string) (peersvc.PeerClient, error)
}

// A Toucher records keepalives on the leader.
type Toucher interface {
	// Touch extends a session and reports whether it exists. It must not block.
	Touch(sessionID string, lastActivity time.Time) bool
}

// Config configures an Engine.
type Config struct {
	Replica Replica
	Peers   Peers
	Machine *fsm.Machine
	// BootID distinguishes this process from its predecessors.
	BootID string
	// Secrets, if set, encrypts sensitive fields before replication.
	Secrets Secrets
	// Members maps each Raft member's ID to its reported command version, or 0 if
	// unknown. If nil, the server rows define the membership.
	Members func() map[string]uint32
	// RequireGrant, if set, returns an error if the caller of the RPC in ctx has no grant at
	// all. namespace is the one that the caller asked for, or empty.
	RequireGrant func(ctx context.Context, namespace string) error
	// Audit receives the changes and denials among the commands that this server proposes.
	Audit *audit.Log
	// AuditFull, if set, reports that Audit has room only for the commands that repair the cluster.
	AuditFull func() bool
	// DiskFull, if set, reports that a commit would use the reserve of a full disk.
	DiskFull func() bool
	// CutOff, if set, reports that no leader can be reached, so that calls need not wait for one.
	CutOff func() bool
	// Halted, if set, returns the reason why the replica has stopped applying the log, or nil.
	Halted func() *replica.Halt
	// Replayed, if set, reports that the local state has all the entries that this server applied before it restarted.
	Replayed func() bool
}

// Secrets protects the sensitive fields of commands.
type Secrets interface {
	// Digest returns a hash of at least 16 bytes, keyed identically on all servers.
	Digest(data []byte) []byte
	// Seal encrypts the secrets in cmd. Nested messages may be shared and must be
	// replaced rather than modified.
	Seal(cmd *commandv1.Command)
}

// An Engine reads and writes the replicated state. It is safe for concurrent use.
type Engine struct {
	cfg    Config
	writer atomic.Pointer[writer]
	// confirmed is when this process last reached the leader's revision, or nil if it never has.
	confirmed atomic.Pointer[time.Time]
	writes    replica.WriteTracker
	reads     *replica.Rounds[uint64] // of the leader's revision
	forwarder *forwarder
	touch     *touchBatcher

	ctx    context.Context
	cancel context.CancelFunc

	mu sync.Mutex
	// epoch is canceled when the leader changes. Guarded by mu.
	epoch    context.Context
	endEpoch context.CancelFunc
	toucher  Toucher
}

// New starts an Engine. The caller must close it.
func New(cfg Config) *Engine {
	if cfg.Halted == nil {
		cfg.Halted = func() *replica.Halt { return nil }
	}
	e := &Engine{cfg: cfg}
	e.ctx, e.cancel = context.WithCancel(context.Background())
	e.epoch, e.endEpoch = context.WithCancel(context.Background())
	e.writer.Store(newWriter("server/" + cfg.Replica.ID() + "/" + cfg.BootID))
	e.forwarder = &forwarder{e: e}
	e.reads = replica.NewRounds(e.readRevision)
	e.touch = newTouchBatcher(e)
	return e
}

// Close stops the background goroutines and fails the calls that wait for them.
func (e *Engine) Close() {
	e.cancel()
	e.touch.close()
	e.reads.Close()
	e.forwarder.close()
}

// LeaderChanged wakes calls that wait for a leader. It must be called on every
// change.
func (e *Engine) LeaderChanged() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.endEpoch()
	e.epoch, e.endEpoch = context.WithCancel(context.Background())
}

// leaderEpoch returns a context that the next leader change cancels.
func (e *Engine) leaderEpoch() context.Context {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.epoch
}

// SetToucher sets the keepalive receiver on gaining leadership. Pass nil on losing
// it.
func (e *Engine) SetToucher(t Toucher) {
	e.mu.Lock()
	e.toucher = t
	e.mu.Unlock()
	e.LeaderChanged()
}

func (e *Engine) currentToucher() Toucher {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.toucher
}

// Root returns the local state, which may be stale.
func (e *Engine) Root() *fsm.Root { return e.cfg.Machine.Root() }

// Watch returns a cursor over the changes after a revision.
func (e *Engine) Watch(after uint64) *fsm.Cursor { return e.cfg.Machine.Watch(after) }

// WatchFrom returns a cursor over the changes after root.
func (e *Engine) WatchFrom(root *fsm.Root) *fsm.Cursor { return e.cfg.Machine.WatchFrom(root) }

// WatchSparseFrom is [fsm.Machine.WatchSparseFrom].
func (e *Engine) WatchSparseFrom(root *fsm.Root) *fsm.Cursor {
	return e.cfg.Machine.WatchSparseFrom(root)
}

// These errors guarantee that no request was sent.
var (
	errLeaderUnknown = errors.New("no known leader")
	errUnreachable   = errors.New("leader is unreachable")
)

func errStopping() error {
	return errs.Errorf(codes.Unavailable, "this server is shutting down").WithHint("reconnect to another server")
}

// noLeader returns the error for a call that has given up waiting for a leader.
func (e *Engine) noLeader(cause error) error {
	err := errs.New(codes.Unavailable, reasonNoLeader, "no leader could be reached: %w", cause).
		WithHint("a majority of the servers must be up and connected; see `trivet status`").
		WithRetry(time.Second)
	if id, addr := e.cfg.Replica.Leader(); id != "" {
		err = err.WithMeta("leader", addr)
	}
	return err
}

// callLeader calls local if this server leads and remote otherwise, retrying until
// success, a permanent error, leaderTimeout, Config.CutOff or Config.Halted. retriable sees every error.
func callLeader[T any](ctx context.Context, e *Engine, local func(context.Context) (T, error),
	remote func(context.Context, peersvc.PeerClient) (T, error), retriable func(error) bool,
) (T, error) {
	var zero T
	waitStart := time.Now()
	for {
		if h := e.cfg.Halted(); h != nil {
			return zero, errs.New(codes.Unavailable, reasonNoLeader, "the server %w", h).
				WithHint("an operator must repair it; see `trivet doctor`").WithRetry(time.Second)
		}
		epoch := e.leaderEpoch()
		began := time.Now()
		out, err := attempt(ctx, e, epoch, local, remote)
		if err == nil {
			return out, nil
		}
		retry := retriable(err)
		if ctx.Err() != nil {
			return zero, ctx.Err()
		}
		if !retry {
			return zero, err
		}
		if time.Since(began) >= leaderTimeout {
			// Only a working leader takes this long, so restart the timeout.
			waitStart = time.Now()
		}
		if err := e.awaitRetry(ctx, epoch, leaderTimeout-time.Since(waitStart), err); err != nil {
			return zero, err
		}
	}
}

// awaitRetry pauses after an attempt that failed with cause, until epoch ends or for at most retryInterval.
// It returns an error if no attempt should follow: no time is left, this server is cut off, or ctx is done.
func (e *Engine) awaitRetry(ctx, epoch context.Context, left time.Duration, cause error) error {
	if left <= 0 || (e.cfg.CutOff != nil && e.cfg.CutOff()) {
		return e.noLeader(cause)
	}
	select {
	case <-epoch.Done():
	case <-time.After(min(retryInterval, left)):
	case <-ctx.Done():
		return ctx.Err()
	}
	return nil
}

// attempt calls the current leader once. A leader change cancels the call, because
// a hung leader would never respond.
//
//nolint:revive // epoch is a second, independent context
func attempt[T any](ctx context.Context, e *Engine, epoch context.Context, local func(context.Context) (T, error),
	remote func(context.Context, peersvc.PeerClient) (T, error),
) (T, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(epoch, cancel)()
	if e.cfg.Replica.IsLeader() {
		return local(ctx)
	}
	client, err := e.leaderClient()
	if err != nil {
		var zero T
		return zero, err
	}
	return remote(ctx, client)
}

// leaderClient returns a client for the leader, if another server leads.
func (e *Engine) leaderClient() (peersvc.PeerClient, error) {
	id, addr := e.cfg.Replica.Leader()
	if id == "" || id == e.cfg.Replica.ID() {
		return nil, errLeaderUnknown
	}
	client, err := e.cfg.Peers.Client(addr)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errUnreachable, err)
	}
	return client, nil
}
