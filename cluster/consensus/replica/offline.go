//go:build linux

package replica

import (
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"time"

	"github.com/hashicorp/raft"

	"trivet/cluster/consensus/logstore"
	"trivet/fsm"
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
