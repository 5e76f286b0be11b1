//go:build linux

package replica

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc/codes"

	"trivet/cluster/consensus/logstore"
	"trivet/fsm"
	"trivet/internal/errs"
)

// ErrNoState means that the data directory contains no server state.
var ErrNoState = errors.New("the data directory holds no state")

// ErrNothingToSkip means that a server's log ends before the entries that it was to skip, as when the server
// was down. It needs no recovery, and gets a snapshot from the others.
var ErrNothingToSkip = errors.New("the log ends before the entries to skip")

// offline is the data directory of a stopped server.
type offline struct {
	id    identity
	store *logstore.Store
	snaps *logstore.Snapshots
}

// openOffline opens a data directory. It fails if a server is using it.
func openOffline(dataDir string) (*offline, error) {
	dir := filepath.Join(dataDir, raftDir)
	id, err := loadID(dataDir)
	if err != nil {
		return nil, err
	}
	exists, err := logstore.Exists(dir)
	if err != nil {
		return nil, err
	}
	if id.generated || !exists {
		return nil, fmt.Errorf("%w: %s", ErrNoState, dataDir)
	}
	cfg := Config{Logger: slog.New(slog.DiscardHandler), Multiplier: 1}
	o := &offline{id: id}
	o.store, err = openLog(cfg, dir)
	if err != nil {
		return nil, err
	}
	o.snaps, err = openSnapshots(dir, nil)
	if err != nil {
		return nil, errors.Join(err, o.store.Close())
	}
	state, err := raft.HasExistingState(o.store, o.store, o.snaps)
	if err == nil && !state {
		err = fmt.Errorf("%w: %s", ErrNoState, dataDir)
	}
	if err == nil {
		err = settleRecovery(dataDir, o.store, o.snaps)
	}
	if err != nil {
		return nil, errors.Join(err, o.close())
	}
	return o, nil
}

func (o *offline) close() error { return errors.Join(o.snaps.Close(), o.store.Close()) }

// A Recovery says what [Recover] does.
type Recovery struct {
	// Members is the new configuration, which must include the server as a voter. The ID "self" stands
	// for that server. Without members, the configuration stays as it is.
	Members []Member
	// Skip must list exactly the indexes of the entries that cannot be applied, which are left out. Indexes
	// beyond the log are ignored. If that leaves nothing to do, the error is [ErrNothingToSkip].
	Skip []uint64
	// Operator is called before anything changes if writes may be lost, and so denials. It gets the
	// name of the cluster. If it is nil, no operator is spared.
	Operator func(cluster string) (Operator, error)
	// Revoke calls Operator even if no write can be lost.
	Revoke bool
}

// Recover forces a stopped server's configuration, and snapshots its whole log. It is for a
// cluster that has permanently lost quorum; entries held only by the lost servers are lost.
// The server then refuses Raft connections from the members that it has dropped, and raises
// the restore epoch, so that nodes and clients refuse them too.
//
// After a crash, all of that has happened or none of it. Repeating the call completes it.
func Recover(dataDir string, r Recovery) (err error) {
	o, err := openOffline(dataDir)
	if err != nil {
		return fmt.Errorf("recover: %w", err)
	}
	defer func() { err = errors.Join(err, o.close()) }()
	done, err := loadJSON[plan](filepath.Join(dataDir, donePlanFile))
	hasSkipped := len(r.Skip) > 0 && slices.Equal(done.Skipped, r.Skip)
	if err != nil || (hasSkipped && len(r.Members) == 0) {
		return err
	}
	known, latest, err := o.listKnownServers()
	if err != nil {
		return fmt.Errorf("recover: %w", err)
	}
	conf, err := r.chooseConfiguration(o.id.id, latest)
	if err != nil {
		return fmt.Errorf("recover %s: %w", dataDir, err)
	}
	p := plan{Dropped: listDropped(known, conf), Skipped: r.Skip}
	// The server has not run since a recovery that may have been interrupted before it could say so.
	isRepeated := done.Operator != nil && o.endsWith(done.Snapshot)
	if r.Revoke || isRepeated || !keepsMajority(latest, conf) {
		p.Operator, err = r.chooseOperator(dataDir)
		if err != nil {
			return err
		}
	}
	a := newReplayer(dataDir, p)
	a.sameMembers = len(r.Members) == 0
	if !hasSkipped {
		a.skip = r.Skip
	}
	if err := o.recover(a, conf); err != nil {
		return fmt.Errorf("recover: %w", err)
	}
	return nil
}

// endsWith reports whether nothing has been stored since the snapshot with the given ID.
func (o *offline) endsWith(snapshot string) bool {
	latest := o.snaps.Latest()
	last, err := o.store.LastIndex()
	return err == nil && latest != nil && latest.ID == snapshot && last <= latest.Index
}

// recover replays the log into a, and stores the result with the given configuration.
func (o *offline) recover(a *replayer, conf raft.Configuration) (err error) {
	if o.store.Full() {
		makeRoom(o.store, o.snaps)
	}
	a.lastApplied, err = loadNumber(filepath.Join(a.dataDir, appliedFile))
	if err != nil {
		return err
	}
	_, trans := raft.NewInmemTransport("")
	cfg := Config{Logger: slog.New(slog.DiscardHandler)}.withDefaults()
	if err := raft.RecoverCluster(cfg.raftConfig(raft.ServerID(o.id.id), nil), a, o.store, o.store, o.snaps, trans, conf); err != nil {
		return cmp.Or(a.refusal, err)
	}
	return settleRecovery(a.dataDir, o.store, o.snaps)
}

// chooseOperator returns the operator whose certificates outlast the recovery.
func (r Recovery) chooseOperator(dataDir string) (*Operator, error) {
	if r.Operator == nil {
		return new(Operator), nil
	}
	cluster, _ := os.ReadFile(filepath.Join(dataDir, clusterFile)) // no identity belongs to a cluster without a name
	operator, err := r.Operator(strings.TrimSpace(string(cluster)))
	return &operator, err
}

// chooseConfiguration returns the configuration of server self, which has had latest until now.
func (r Recovery) chooseConfiguration(self string, latest []raft.Server) (conf raft.Configuration, err error) {
	if len(r.Members) == 0 {
		return raft.Configuration{Servers: latest}, nil
	}
	err = fmt.Errorf("its server, %s, is not among the voters", self)
	for _, m := range r.Members {
		if m.ID == "self" {
			m.ID = self
		}
		suffrage := raft.Nonvoter
		if m.Voter {
			suffrage = raft.Voter
		}
		if m.Voter && m.ID == self {
			err = nil
		}
		server := raft.Server{Suffrage: suffrage, ID: raft.ServerID(m.ID), Address: raft.ServerAddress(m.Address)}
		conf.Servers = append(conf.Servers, server)
	}
	return conf, err
}

// keepsMajority reports whether next has one of every majority of the voters among servers, and so every committed entry.
func keepsMajority(servers []raft.Server, next raft.Configuration) bool {
	voters := slices.DeleteFunc(slices.Clone(servers), func(s raft.Server) bool { return s.Suffrage != raft.Voter })
	lost := slices.DeleteFunc(slices.Clone(voters), func(s raft.Server) bool { return hasServer(next, s.ID) })
	return len(lost) <= len(voters)/2
}

// A replayer is the state machine of [Recover]. It goes on after an entry that fails, in order to
// find all of them, but yields a snapshot only if those are the entries that the operator has named.
type replayer struct {
	*adapter
	dataDir string
	plan    plan
	skip    []uint64
	// lastApplied is the content of appliedFile.
	lastApplied uint64
	sameMembers bool

	failed []*Halt
	// refusal is the error of Snapshot, which Raft does not wrap.
	refusal error
}

func newReplayer(dataDir string, p plan) *replayer {
	machine := fsm.New(fsm.Options{RingSize: 1})
	return &replayer{adapter: &adapter{machine: machine, applied: new(waitList), haltChanged: func(*Halt) {}}, dataDir: dataDir, plan: p}
}

// Apply implements raft.FSM.
func (r *replayer) Apply(l *raft.Log) any {
	before := r.machine.Snapshot()
	r.adapter.Apply(l)
	h := r.halt.Load()
	if h == nil || h.Index != l.Index || h.NeedsUpgrade() {
		return nil
	}
	// The entry may have made some of its changes to the machine's working copy.
	if err := loadState(r.machine, before); err != nil {
		h.Cause = errors.Join(h.Cause, err)
		return nil
	}
	r.failed = append(r.failed, h)
	r.halt.Store(nil)
	return nil
}

// Snapshot implements raft.FSM.
func (r *replayer) Snapshot() (raft.FSMSnapshot, error) {
	r.refusal = r.checkSkipped()
	if r.refusal == nil && r.sameMembers && len(r.failed) == 0 {
		r.refusal = ErrNothingToSkip // a snapshot would commit entries that the others may never have had
	}
	if r.refusal != nil {
		return nil, r.refusal
	}
	// The lost servers may have reached epochs that this one missed. The Unix time exceeds them.
	r.plan.Epoch = max(r.machine.Root().Meta().GetRestoreEpoch()+1, uint64(time.Now().Unix()))
	snapshot, err := r.adapter.Snapshot()
	return plannedSnapshot{snapshot, r.dataDir, r.plan}, err
}

func (r *replayer) checkSkipped() error {
	if h := r.halt.Load(); h != nil {
		return fmt.Errorf("%w: %w", h, h.Cause)
	}
	for _, index := range r.skip {
		inLog := index <= max(r.delivered, r.machine.Root().Position().Index)
		if inLog && !slices.ContainsFunc(r.failed, func(h *Halt) bool { return h.Index == index }) {
			return errs.Errorf(codes.FailedPrecondition, "the log has no entry %d that fails", index).
				WithHint("nothing was changed; check the number, and use the binary that the servers run; " +
					"a server that was down at the time needs no repair")
		}
	}
	var indexes []string
	for _, h := range r.failed {
		if h.Index <= r.lastApplied {
			return errs.Errorf(codes.FailedPrecondition, "this build %w, but the server has applied it before: %w", h, h.Cause).
				WithHint("nothing was changed, because an acknowledged write would be lost; start the previous build or a corrected one")
		}
		indexes = append(indexes, strconv.FormatUint(h.Index, 10))
	}
	for _, h := range r.failed {
		if !slices.Contains(r.skip, h.Index) {
			return errs.Errorf(codes.FailedPrecondition, "%w: %w", h, h.Cause).
				WithHint("nothing was changed; if no server could apply it, pass --skip-entries %s", strings.Join(indexes, ","))
		}
	}
	return nil
}

// listKnownServers returns the members of all configurations since the latest
// snapshot, with repetitions, and those of the last one.
func (o *offline) listKnownServers() (servers, latest []raft.Server, err error) {
	snaps, listErr := o.snaps.List()
	last, indexErr := o.store.LastIndex()
	if err := errors.Join(listErr, indexErr); err != nil {
		return nil, nil, err
	}
	next := uint64(1)
	if len(snaps) > 0 {
		servers, next = snaps[0].Configuration.Clone().Servers, snaps[0].Index+1
		latest = snaps[0].Configuration.Servers
	}
	for ; next <= last; next++ {
		var l raft.Log
		if err := o.store.GetLog(next, &l); err != nil {
			return nil, nil, fmt.Errorf("read entry %d: %w", next, err)
		}
		if l.Type == raft.LogConfiguration {
			latest = raft.DecodeConfiguration(l.Data).Servers
			servers = append(servers, latest...)
		}
	}
	return servers, latest, nil
}

// LastEntry returns the position of the last entry in a stopped server's log.
func LastEntry(dataDir string) (p Position, err error) {
	o, err := openOffline(dataDir)
	if err != nil {
		return p, err
	}
	defer func() { err = errors.Join(err, o.close()) }()
	if latest := o.snaps.Latest(); latest != nil {
		p = Position{Index: latest.Index, Term: latest.Term}
	}
	last, err := o.store.LastIndex()
	if err != nil || last <= p.Index {
		return p, err
	}
	var l raft.Log
	err = o.store.GetLog(last, &l)
	return Position{Index: l.Index, Term: l.Term}, err
}
