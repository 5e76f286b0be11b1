//go:build linux

// This file keeps a server from discarding committed entries. Raft's leader always has them, unless a
// server has forgotten what it acknowledged, as when it starts from an old copy of its disk. The cluster
// then has two histories, and Raft would silently replace this server's with the leader's.

package replica

import (
	"bytes"
	"errors"
	"io"
	"sync/atomic"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// errForked is the cause of a halt in which the other servers lack entries that this one has committed.
var errForked = errors.New("has acknowledged writes that the leader has lost")

// IsFork reports whether the replica keeps entries that the leader lacks. It then takes no part in Raft. h may be nil.
func (h *Halt) IsFork() bool { return h != nil && errors.Is(h.Cause, errForked) }

// A forkGuard is a transport that passes Raft only the requests that [Replica.screenRequests] has checked.
type forkGuard struct {
	*resendingTransport
	checked chan raft.RPC
	halted  func() *Halt
	// offered is the last entry of the latest request, if that entry is of its sender's own term.
	offered atomic.Pointer[raft.Log]
}

// Consumer implements raft.Transport.
func (g *forkGuard) Consumer() <-chan raft.RPC { return g.checked }

// SetHeartbeatHandler implements raft.Transport. A leader must not count on a follower that stores nothing.
func (g *forkGuard) SetHeartbeatHandler(handle func(raft.RPC)) {
	g.transport.SetHeartbeatHandler(func(rpc raft.RPC) {
		if !g.refuse(rpc) {
			handle(rpc)
		}
	})
}

// refuse answers rpc with an error if the replica has forked, and reports whether it did.
func (g *forkGuard) refuse(rpc raft.RPC) bool {
	if !g.halted().IsFork() {
		return false
	}
	if rpc.Reader != nil {
		_, _ = io.Copy(io.Discard, rpc.Reader) // the next request follows the snapshot
	}
	rpc.Respond(struct{}{}, errForked)
	return true
}

// screenRequests passes the requests of other servers to Raft until the replica stops.
func (r *Replica) screenRequests() {
	for {
		select {
		case rpc := <-r.transport.Consumer():
			if r.Halted().IsFork() || r.detectFork(&rpc) {
				r.guard.refuse(rpc)
				continue
			}
			select {
			case r.guard.checked <- rpc:
			case <-r.stop:
			}
		case <-r.stop:
			return
		}
	}
}

// detectFork halts the replica if rpc would replace a committed entry, and reports whether it did.
func (r *Replica) detectFork(rpc *raft.RPC) bool {
	var term, from uint64
	switch req := rpc.Command.(type) {
	case *raft.AppendEntriesRequest:
		term, from = req.Term, r.findReplaced(req.Entries)
		if n := len(req.Entries); n > 0 && req.Entries[n-1].Term == req.Term {
			r.guard.offered.Store(req.Entries[n-1])
		}
	case *raft.InstallSnapshotRequest:
		var header bytes.Buffer
		history, err := fsm.ReadHistory(io.TeeReader(rpc.Reader, &header), fsm.Position{Term: req.LastLogTerm, Index: req.LastLogIndex})
		rpc.Reader = io.MultiReader(&header, rpc.Reader)
		if err == nil { // Raft reports a damaged snapshot
			term, from = req.Term, r.findMissing(history)
		}
	}
	// Raft ignores a deposed leader. The term is read last, because the entries may be from its successor.
	if from == 0 || term < r.raft.CurrentTerm() {
		return false
	}
	r.fork(from)
	return true
}

// CompareHistory halts the replica if the leader, whose state has the given history, lacks entries that it has applied.
func (r *Replica) CompareHistory(leaders fsm.History) {
	if index := r.findMissing(leaders); index != 0 {
		r.fork(index)
	}
}

// findMissing returns an index up to which h lacks applied entries, or 0. It leaves out those after the end of h.
func (r *Replica) findMissing(h fsm.History) uint64 {
	if index := min(r.records.applied.highest.Load(), h.Last()); h.Lacks(r.cfg.Machine.Root().History(), index) {
		return index
	}
	return 0
}

// findReplaced returns the index of the first committed entry that differs from a leader's entries, or 0.
func (r *Replica) findReplaced(entries []*raft.Log) uint64 {
	committed, last := r.records.lastCommitted(), r.raft.LastIndex()
	for _, theirs := range entries {
		var ours raft.Log
		switch {
		case theirs.Index > last:
			return 0
		case r.log.GetLog(theirs.Index, &ours) != nil:
			// It was compacted. Raft keeps the state, and CompareHistory finds a difference.
		case ours.Term != theirs.Term && theirs.Index > committed:
			return 0 // the usual end of a deposed leader's log
		case ours.Term != theirs.Term, ours.Type != theirs.Type, !bytes.Equal(ours.Data, theirs.Data):
			// With equal terms, a server has forgotten its vote, and Raft would take the entries for the same.
			return theirs.Index
		}
	}
	return 0
}

// fork halts the replica, because the leader lacks the entries from the given index on.
func (r *Replica) fork(from uint64) {
	r.replay(r.records.lastCommitted()) // so that the state has their denials
	var lost commandv1.Entry
	for index := from; index <= r.records.lastCommitted(); index++ {
		var l raft.Log
		if r.log.GetLog(index, &l) == nil && l.Type == raft.LogCommand {
			_ = proto.UnmarshalOptions{Merge: true}.Unmarshal(l.Data, &lost) // it only adds details
		}
	}
	r.adapter.mu.Lock()
	defer r.adapter.mu.Unlock()
	r.adapter.setHalt(newHalt(from, &lost, errForked))
}
