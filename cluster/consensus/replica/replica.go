//go:build linux

package replica

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"trivet/cluster/consensus/logstore"
	"trivet/fsm"
	"trivet/internal/runtime/panics"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	raftDir       = "raft"
	snapshotsKept = 2
	// transportTimeout bounds one Raft RPC, unless the stream layer extends it; a stopped
	// peer makes calls hang that long.
	transportTimeout = 10 * time.Second
	transportPool    = 3
	leaderSlots      = 8
	// closeGrace bounds each wait for Raft during Close.
	closeGrace = 5 * time.Second
)

// A Replica is one Raft member. It is safe for concurrent use.
type Replica struct {
	cfg           Config
	id            raft.ServerID
	raft          *raft.Raft
	transport     transport
	log           *logstore.Store
	snapshots     *logstore.Snapshots
	tracked       *trackedLog
	adapter       *adapter
	records       records
	commits       *commitNotice
	proposer      *proposer
	clock         *steadyClock
	confirmer     *confirmer
	confirmations *Rounds[uint64] // of the leader's term
	book          *addressBook
	guard         *forkGuard
	hasState      bool
	fresh         bool
	// recoveryEpoch is the content of epochFile, or 0.
	recoveryEpoch uint64
	repair        repair

	oversized   chan struct{} // signaled when the log is due for compaction
	notify      chan bool
	haltChanged chan struct{} // signaled when a halt begins or ends
	leadership  chan Leadership
	fatal       chan error
	fatalOnce   sync.Once
	term        atomic.Uint64
	withheld    atomic.Bool
	writes      WriteTracker
	stop        <-chan struct{} // closed by cancel
	cancel      context.CancelFunc
	closing     <-chan struct{} // closed by cancel
	wg          sync.WaitGroup
	barriers    sync.WaitGroup
	reloading   sync.Mutex // held while Raft's configuration is read, changed and reloaded
}

// Leadership reports a gain or loss of leadership. A gain is Established only after
// a barrier, when all entries of earlier terms are applied.
type Leadership struct {
	Established bool
	Term        uint64
}

// Open opens or creates the data directory and starts Raft. It rejects a directory
// with an ID but no Raft state, because a voter that lost its votes could elect a
// second leader. The caller must close the Replica.
func Open(cfg Config) (*Replica, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("open replica: %w", err)
	}
	cfg = cfg.withDefaults()
	dir := filepath.Join(cfg.DataDir, raftDir)
	id, err := loadID(cfg.DataDir)
	if err != nil {
		return nil, err
	}
	if exists, err := logstore.Exists(dir); err != nil {
		return nil, err
	} else if !exists && !id.generated {
		return nil, fmt.Errorf("%w: %s names server %s but its Raft state is missing", ErrForeignData, cfg.DataDir, id.id)
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("create data directory: %w", err)
	}
	if err := checkCluster(cfg.DataDir, cfg.Cluster); err != nil {
		return nil, err
	}
	store, err := openLog(cfg, dir)
	if err != nil {
		return nil, err
	}
	r, err := start(cfg, id, dir, store)
	if err != nil {
		return nil, errors.Join(err, store.Close())
	}
	return r, nil
}

func start(cfg Config, self identity, dir string, store *logstore.Store) (*Replica, error) {
	id := raft.ServerID(self.id)
	snaps, err := openSnapshots(dir, newHCLog(cfg.Logger.With("component", "snapshot")))
	if err != nil {
		return nil, err
	}
	if err := settleInterrupted(cfg.DataDir, &self, store, snaps); err != nil {
		return nil, errors.Join(err, snaps.Close())
	}
	fenced, fencedErr := loadFenced(cfg.DataDir)
	epoch, epochErr := loadEpoch(cfg.DataDir)
	repair, repairErr := loadJSON[repair](filepath.Join(cfg.DataDir, repairFile))
	if err := errors.Join(fencedErr, epochErr, repairErr); err != nil {
		return nil, err
	}
	hasState, err := raft.HasExistingState(store, store, snaps)
	if err != nil {
		return nil, fmt.Errorf("read Raft state in %s: %w", dir, err)
	}
	if err := bindID(cfg.DataDir, dir, self, hasState); err != nil {
		return nil, err
	}
	records, err := openRecords(cfg.DataDir)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	r := &Replica{
		cfg: cfg, id: id, log: store, snapshots: snaps, hasState: hasState, fresh: self.generated, recoveryEpoch: epoch,
		repair:      repair,
		records:     records,
		closing:     ctx.Done(),
		clock:       new(steadyClock),
		commits:     &commitNotice{wake: make(chan struct{}, 1)},
		oversized:   make(chan struct{}, 1),
		notify:      make(chan bool, leaderSlots),
		haltChanged: make(chan struct{}, 1),
		leadership:  make(chan Leadership),
		fatal:       make(chan error, 1),
		stop:        ctx.Done(),
		cancel:      cancel,
	}
	r.tracked = &trackedLog{Store: store, stored: r.noteStored}
	r.adapter = &adapter{
		machine: cfg.Machine, applied: new(waitList), haltChanged: r.reportHalt, tracked: r.tracked, restored: r.dropSuperseded,
		record: r.recordApplied, lastApplied: records.applied.highest.Load,
	}
	stable := newMarkingStore(store, cfg.DataDir, self)
	book := &addressBook{fenced: fenced, halted: r.Halted}
	r.book = book
	r.transport = transport{raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream: &idCheckLayer{StreamLayer: cfg.Stream, self: id, fenced: book.isFenced, log: cfg.Logger}, ServerAddressProvider: book,
		MaxPool: transportPool, MaxRPCsInFlight: 1, Timeout: transportTimeout,
		MsgpackUseNewTimeFormat: true, Logger: newHCLog(cfg.Logger.With("component", "raft-transport")),
	})}
	sender := &resendingTransport{transport: r.transport, book: book, withhold: r.withheld.Load}
	r.guard = &forkGuard{resendingTransport: sender, checked: make(chan raft.RPC), halted: r.Halted}
	err = store.Serve(r.reportFatal, func() (err error) {
		r.raft, err = raft.NewRaft(cfg.raftConfig(id, r.notify), r.adapter, r.tracked, stable, snaps, r.guard)
		if err == nil {
			r.replay(records.applied.previous)
		}
		return err
	})
	if err != nil {
		return nil, errors.Join(fmt.Errorf("start Raft: %w", err), r.transport.Close(), records.close())
	}
	book.raft.Store(r.raft)
	r.proposer = newProposer(r.raft, r.clock)
	r.confirmer = &confirmer{
		self: self.id, voters: r.voters, term: r.raft.CurrentTerm, query: cfg.QueryTerm,
		timeout: cfg.electionTimeout(), // after that, the leader has probably been deposed
	}
	r.confirmations = NewRounds(r.confirmLeadership)
	r.startLoops(ctx)
	return r, nil
}

// settleInterrupted undoes or completes what a crash has interrupted. It fails if the server must not start.
func settleInterrupted(dataDir string, self *identity, store *logstore.Store, snaps *logstore.Snapshots) error {
	if stored, err := snaps.List(); err == nil && len(stored) == 0 {
		if err := undoPartialBootstrap(dataDir, self, store); err != nil {
			return fmt.Errorf("undo an interrupted bootstrap in %s: %w", dataDir, err)
		}
	}
	if err := settleRecovery(dataDir, store, snaps); err != nil {
		return err
	}
	return checkNotDropped(dataDir)
}

func (r *Replica) startLoops(ctx context.Context) {
	for _, loop := range []func(){r.screenRequests, r.monitor, r.applyNotices, r.compactLoop, r.keepTime, r.watchContact} {
		panics.Go(ctx, &r.wg, func(context.Context) { loop() })
	}
}

// bindID checks that the ID in dataDir and the Raft state in raftDir belong together, and saves a new ID.
func bindID(dataDir, raftDir string, self identity, hasState bool) error {
	switch {
	case hasState && self.generated:
		return fmt.Errorf("%w: %s contains Raft state, but the %s file is missing", ErrForeignData, raftDir, idFile)
	case !hasState && !self.pristine:
		return fmt.Errorf("%w: %s names server %s but its Raft state is empty", ErrForeignData, dataDir, self.id)
	case self.generated:
		// Save the ID only once the log exists: an ID without a log indicates a wiped disk.
		return saveID(dataDir, self)
	}
	return nil
}

// Close stops Raft and releases the data directory. Commands in flight end
// with ErrUnknownOutcome. It is called once.
func (r *Replica) Close() error {
	r.cancel()
	// Raft abandons some pending futures at shutdown, so drain their waiters first.
	// That is quick unless the disk hangs.
	idle := make(chan struct{})
	go func() {
		defer close(idle)
		r.wg.Wait()
		r.barriers.Wait()
		r.proposer.close()
		r.confirmations.Close()
	}()
	waitClosed(idle, closeGrace)
	err := r.shutdownRaft()
	if !waitClosed(idle, closeGrace) {
		err = errors.Join(err, errors.New("close replica: timed out waiting for pending Raft operations"))
	}
	// Closing the transport leaves its idle connections open.
	r.transport.CloseStreams()
	return errors.Join(err, r.transport.Close(), r.snapshots.Close(), r.log.Close(), r.records.close())
}

// waitClosed reports whether ch is closed within d.
func waitClosed(ch <-chan struct{}, d time.Duration) bool {
	select {
	case <-ch:
		return true
	case <-time.After(d):
		return false
	}
}

// reportFatal publishes the first fatal error.
func (r *Replica) reportFatal(err error) {
	r.fatalOnce.Do(func() {
		r.cfg.Logger.Error("fatal replica error", "err", err)
		r.fatal <- err
	})
}

// Fatal returns a channel that receives at most one error, after which the process
// must exit.
func (r *Replica) Fatal() <-chan error { return r.fatal }

// ID returns the server's persistent UUID.
func (r *Replica) ID() string { return string(r.id) }

// HasState reports whether the data directory held Raft state at Open.
func (r *Replica) HasState() bool { return r.hasState }

// Fresh reports whether Open generated the server's ID, so that no other server can
// know it.
func (r *Replica) Fresh() bool { return r.fresh }

// Bootstrap writes the initial configuration. All initial servers must pass the
// same list, sorted by ID. It does nothing if state exists.
func (r *Replica) Bootstrap(members []Member) error {
	servers := make([]raft.Server, len(members))
	for i, m := range members {
		servers[i] = raft.Server{Suffrage: raft.Nonvoter, ID: raft.ServerID(m.ID), Address: raft.ServerAddress(m.Address)}
		if m.Voter {
			servers[i].Suffrage = raft.Voter
		}
	}
	err := r.raft.BootstrapCluster(raft.Configuration{Servers: servers}).Error()
	if err != nil && !errors.Is(err, raft.ErrCantBootstrap) {
		return fmt.Errorf("bootstrap: %w", err)
	}
	return nil
}

// Propose commits cmds and waits until they are applied locally. It fails unless
// this replica leads. The commands' operations must not be modified afterward.
func (r *Replica) Propose(ctx context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error) {
	if !r.IsLeader() {
		return nil, ErrNotLeader
	}
	defer r.writes.Begin()()
	results, err := r.proposer.propose(ctx, cmds)
	if err == nil {
		r.writes.NoteCommit()
	}
	return results, err
}

// WaitRevision returns once the state machine is at or past revision.
func (r *Replica) WaitRevision(ctx context.Context, revision uint64) error {
	return r.adapter.applied.waitRevision(ctx, revision)
}

// Leader returns the leader's ID and address, or empty strings if it is unknown or this replica is halted.
func (r *Replica) Leader() (id, address string) {
	if r.Halted() != nil {
		return "", ""
	}
	a, i := r.raft.LeaderWithID()
	return string(i), string(a)
}

// IsLeader reports whether this replica leads, even if its barrier is pending.
func (r *Replica) IsLeader() bool { return r.raft.State() == raft.Leader && r.Halted() == nil }

// IsRaftLeader is like IsLeader, but also true for a halted replica. If all are halted, one remains Raft's leader, although
// it accepts nothing. That is how a server which restarts learns what is committed, and so returns to the last good state.
func (r *Replica) IsRaftLeader() bool { return r.raft.State() == raft.Leader }

// LeaderTerm returns the term of this replica's established leadership, or 0.
func (r *Replica) LeaderTerm() uint64 { return r.term.Load() }

// Term returns the highest term that this replica has seen. Raft adopts a term before voting
// in it, so the result covers every vote cast so far.
func (r *Replica) Term() uint64 { return r.raft.CurrentTerm() }

// Indexes returns the last entry in the log, the last that is known to be committed, and the last
// that was passed to the state machine.
func (r *Replica) Indexes() (last, commit, applied uint64) {
	// In this order, none can overtake the one before it.
	applied, commit = r.raft.AppliedIndex(), r.raft.CommitIndex()
	commit = max(commit, applied)
	if r.Halted() != nil {
		applied = min(applied, r.cfg.Machine.Root().Position().Index) // the later ones were passed in vain
	}
	return r.raft.LastIndex(), commit, applied
}

// LastContact returns the time of the last contact with the leader, or now on the
// leader.
func (r *Replica) LastContact() time.Time {
	if r.IsLeader() {
		return time.Now()
	}
	return r.raft.LastContact()
}

// Servers returns the latest configuration as it is stored. It may be uncommitted. Raft answers
// from memory, even after a shutdown, so the future never fails.
func (r *Replica) Servers() []raft.Server { return r.raft.GetConfiguration().Configuration().Servers }

// ElectNow starts an election immediately, skipping the pre-vote. The caller must
// have evidence that the leader is dead.
func (r *Replica) ElectNow() error {
	req := &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{
		ProtocolVersion: raft.ProtocolVersionMax,
		ID:              []byte(r.id),
		Addr:            r.transport.EncodePeer(r.id, raft.ServerAddress(r.cfg.Advertise)),
	}}
	var resp raft.TimeoutNowResponse
	if err := r.transport.TimeoutNow(r.id, raft.ServerAddress(r.cfg.Advertise), req, &resp); err != nil {
		return fmt.Errorf("start election: %w", err)
	}
	return nil
}

// SwapState replaces the state with another server's and snapshots it. fetch must
// return a snapshot at least as new as the state it is given. The log, term and
// vote are unchanged.
func (r *Replica) SwapState(fetch func(have *fsm.Root) (io.ReadCloser, error)) error {
	if err := r.adapter.swap(fetch); err != nil {
		return fmt.Errorf("swap the state: %w", err)
	}
	return r.Snapshot()
}

// Snapshot takes a snapshot now.
func (r *Replica) Snapshot() error {
	if err := r.raft.Snapshot().Error(); err != nil && !errors.Is(err, raft.ErrNothingNewToSnapshot) {
		return fmt.Errorf("snapshot: %w", err)
	}
	return nil
}

// Stats are counters of the proposer.
type Stats struct {
	// Entries and Commands were handed to Raft; Refused were not, because the
	// queue was full.
	Entries, Commands, Refused uint64
}

// Stats returns the counters.
func (r *Replica) Stats() Stats {
	p := r.proposer
	return Stats{Entries: p.entries.Load(), Commands: p.commands.Load(), Refused: p.refused.Load()}
}

// WatchLeader calls f on every leader change until stop is called. f must not
// block.
func (r *Replica) WatchLeader(f func()) (stop func()) {
	ch := make(chan raft.Observation, leaderSlots)
	o := raft.NewObserver(ch, false, func(o *raft.Observation) bool {
		_, ok := o.Data.(raft.LeaderObservation)
		return ok
	})
	r.raft.RegisterObserver(o)
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	panics.Go(ctx, &wg, func(ctx context.Context) {
		for {
			select {
			case <-ch:
				f()
			case <-ctx.Done():
				return
			}
		}
	})
	return func() {
		r.raft.DeregisterObserver(o)
		cancel()
		wg.Wait()
	}
}
