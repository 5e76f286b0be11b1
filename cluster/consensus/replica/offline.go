//go:build linux

package replica

import (
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/consensus/logstore"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// ErrNoState means that the data directory contains no server state.
var ErrNoState = errors.New("the data directory holds no state")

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
	o.snaps, err = logstore.OpenSnapshots(dir, snapshotsKept, nil)
	if err != nil {
		return nil, errors.Join(err, o.store.Close())
	}
	state, err := raft.HasExistingState(o.store, o.store, o.snaps)
	if err == nil && !state {
		err = fmt.Errorf("%w: %s", ErrNoState, dataDir)
	}
	if err != nil {
		return nil, errors.Join(err, o.close())
	}
	return o, nil
}

func (o *offline) close() error { return errors.Join(o.snaps.Close(), o.store.Close()) }

// Recover forces a stopped server's configuration to members, which must include it
// as a voter, and snapshots its whole log. It is for a cluster that has permanently
// lost quorum; entries held only by the lost servers are lost. The server then
// refuses Raft connections from the members that it has dropped, and raises the restore
// epoch, so that nodes and clients refuse them too.
//
// A crash leaves either the old or the new configuration.
//
// The member ID "self" stands for the server that owns dataDir.
func Recover(dataDir string, members []Member) (err error) {
	o, err := openOffline(dataDir)
	if err != nil {
		return fmt.Errorf("recover: %w", err)
	}
	defer func() { err = errors.Join(err, o.close()) }()
	var conf raft.Configuration
	self := false
	for _, m := range members {
		if m.ID == "self" {
			m.ID = o.id.id
		}
		suffrage := raft.Nonvoter
		if m.Voter {
			suffrage = raft.Voter
			self = self || m.ID == o.id.id
		}
		conf.Servers = append(conf.Servers, raft.Server{Suffrage: suffrage, ID: raft.ServerID(m.ID), Address: raft.ServerAddress(m.Address)})
	}
	if !self {
		return fmt.Errorf("recover: the server of %s, %s, is not among the voters", dataDir, o.id.id)
	}
	if o.store.Full() {
		makeRoom(o.store, o.snaps)
	}
	known, err := o.listKnownServers()
	if err == nil {
		err = fenceDropped(dataDir, known, conf)
	}
	if err != nil {
		return fmt.Errorf("recover: %w", err)
	}
	machine := fsm.New(fsm.Options{RingSize: 1})
	var failure error
	a := &adapter{machine: machine, applied: new(waitList), fatal: func(err error) { failure = err }}
	_, trans := raft.NewInmemTransport("")
	cfg := Config{Logger: slog.New(slog.DiscardHandler)}.withDefaults()
	if err := raft.RecoverCluster(cfg.raftConfig(raft.ServerID(o.id.id), nil), a, o.store, o.store, o.snaps, trans, conf); err != nil {
		return fmt.Errorf("recover: %w", errors.Join(failure, err))
	}
	// The lost servers may have reached epochs that this one missed. The Unix time exceeds them.
	if err := beginEpoch(dataDir, max(machine.Root().Meta().GetRestoreEpoch()+1, uint64(time.Now().Unix()))); err != nil {
		return fmt.Errorf("recover: %w", err)
	}
	return nil
}

// listKnownServers returns the members of all configurations since the latest
// snapshot, with repetitions.
func (o *offline) listKnownServers() (servers []raft.Server, err error) {
	snaps, listErr := o.snaps.List()
	last, indexErr := o.store.LastIndex()
	if err := errors.Join(listErr, indexErr); err != nil {
		return nil, err
	}
	next := uint64(1)
	if len(snaps) > 0 {
		servers, next = snaps[0].Configuration.Clone().Servers, snaps[0].Index+1
	}
	for ; next <= last; next++ {
		var l raft.Log
		if err := o.store.GetLog(next, &l); err != nil {
			return nil, fmt.Errorf("read entry %d: %w", next, err)
		}
		if l.Type == raft.LogConfiguration {
			servers = append(servers, raft.DecodeConfiguration(l.Data).Servers...)
		}
	}
	return servers, nil
}

// At selects a point in a server's history. The zero value is the latest.
type At struct {
	// Set at most one of the log index, state revision and leader time.
	Index    uint64
	Revision uint64
	Time     time.Time
}

// exceededBy reports whether the given position is after at.
func (at At) exceededBy(index, revision uint64, stamp int64) bool {
	switch {
	case at.Index > 0:
		return index > at.Index
	case at.Revision > 0:
		return revision > at.Revision
	case !at.Time.IsZero():
		return stamp > at.Time.UnixNano()
	}
	return false
}

// ErrCompacted means that the requested point has been compacted out of the log.
var ErrCompacted = errors.New("the requested point has been compacted from the log")

// Replay returns a stopped server's latest state at or before at. The tail of its
// log may be uncommitted. Replay may modify dataDir, so pass a copy.
func Replay(dataDir string, at At) (root *fsm.Root, err error) {
	o, err := openOffline(dataDir)
	if err != nil {
		return nil, fmt.Errorf("replay: %w", err)
	}
	defer func() { err = errors.Join(err, o.close()) }()
	machine, next, err := o.restoreBefore(at)
	if err != nil {
		return nil, fmt.Errorf("replay: %w", err)
	}
	last, err := o.store.LastIndex()
	if err != nil {
		return nil, fmt.Errorf("replay: %w", err)
	}
	for ; next <= last; next++ {
		var l raft.Log
		if err := o.store.GetLog(next, &l); err != nil {
			if errors.Is(err, raft.ErrLogNotFound) {
				err = ErrCompacted
			}
			return nil, fmt.Errorf("replay entry %d: %w", next, err)
		}
		if l.Type != raft.LogCommand || l.Index <= machine.Root().Position().Index {
			continue // changes no state, or is part of the snapshot
		}
		entry := new(commandv1.Entry)
		if err := proto.Unmarshal(l.Data, entry); err != nil {
			return nil, fmt.Errorf("replay entry %d: %w", next, err)
		}
		n := len(entry.GetCommands())
		past := n > 0 && at.exceededBy(l.Index, machine.Root().Revision()+uint64(n), entry.GetCommands()[n-1].GetTime())
		if past {
			// The revision may fall inside a batched entry.
			if at.Revision <= machine.Root().Revision() {
				break
			}
			entry.Commands = entry.GetCommands()[:at.Revision-machine.Root().Revision()]
		}
		if _, err := machine.Apply(fsm.Position{Index: l.Index, Term: l.Term}, entry); err != nil {
			return nil, fmt.Errorf("replay entry %d: %w", next, err)
		}
		if past {
			break
		}
	}
	return machine.Root(), nil
}

// restoreBefore returns a machine restored from the latest snapshot not after at,
// or an empty machine, and the next log index.
func (o *offline) restoreBefore(at At) (*fsm.Machine, uint64, error) {
	snaps, err := o.snaps.List()
	if err != nil {
		return nil, 0, fmt.Errorf("list snapshots: %w", err)
	}
	for _, s := range snaps {
		machine := fsm.New(fsm.Options{RingSize: 1})
		_, r, err := o.snaps.Open(s.ID)
		if err != nil {
			return nil, 0, fmt.Errorf("open snapshot %s: %w", s.ID, err)
		}
		err = errors.Join(machine.Restore(r), r.Close())
		if err != nil {
			return nil, 0, fmt.Errorf("read snapshot %s: %w", s.ID, err)
		}
		if root := machine.Root(); !at.exceededBy(s.Index, root.Revision(), root.Meta().GetTime()) {
			return machine, s.Index + 1, nil
		}
	}
	first, err := o.store.FirstIndex()
	switch {
	case err != nil:
		return nil, 0, fmt.Errorf("read the log: %w", err)
	case first > 1:
		return nil, 0, ErrCompacted
	}
	return fsm.New(fsm.Options{RingSize: 1}), 1, nil
}
