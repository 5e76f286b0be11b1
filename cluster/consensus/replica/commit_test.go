//go:build linux

package replica

import (
	"fmt"
	"testing"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

func TestCommitNoticeAppliesOnlyCommittedEntries(t *testing.T) {
	for _, tc := range []struct {
		name string
		// terms holds the term of each entry from index 1, or 0 for a missing entry.
		terms     []uint64
		committed Position
		wantIndex uint64
	}{
		{"stored prefix", []uint64{2, 2, 2, 2}, Position{Index: 3, Term: 2}, 3},
		{"not stored yet", []uint64{2, 2}, Position{Index: 3, Term: 2}, 1},
		{"entries of a deposed leader", []uint64{2, 2, 2}, Position{Index: 3, Term: 3}, 1},
		{"entry of another term", []uint64{2, 2, 3}, Position{Index: 3, Term: 2}, 1},
		{"entry abandoned by a restore", []uint64{2, 2, 0, 2}, Position{Index: 4, Term: 2}, 1},
	} {
		t.Run(tc.name, func(t *testing.T) {
			a := &adapter{machine: fsm.New(fsm.Options{}), applied: new(waitList), haltChanged: func(h *Halt) { t.Error(h) }}
			log := raft.NewInmemStore()
			var entries []*raft.Log
			for i, term := range tc.terms {
				data, err := proto.Marshal(&commandv1.Entry{Commands: []*commandv1.Command{put(fmt.Sprint("k", i), []byte("v"))}})
				if err != nil {
					t.Fatal(err)
				}
				if term != 0 {
					entries = append(entries, &raft.Log{Index: uint64(i + 1), Term: term, Data: data})
				}
			}
			if err := log.StoreLogs(entries); err != nil {
				t.Fatal(err)
			}
			a.Apply(entries[0])
			a.applyThrough(log, tc.committed)
			if got := a.machine.Root().Position().Index; got != tc.wantIndex {
				t.Fatalf("applied through index %d, want %d", got, tc.wantIndex)
			}
			for _, e := range entries[:tc.wantIndex] {
				a.Apply(e)
			}
			if got := a.machine.Root().Revision(); got != tc.wantIndex {
				t.Errorf("revision after Raft delivered the same entries = %d, want %d", got, tc.wantIndex)
			}
		})
	}
}
