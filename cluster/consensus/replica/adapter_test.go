//go:build linux

package replica

import (
	"bytes"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/strict"
)

func entry(t *testing.T, cmds ...*commandv1.Command) []byte {
	t.Helper()
	data, err := proto.Marshal(&commandv1.Entry{Commands: cmds})
	if err != nil {
		t.Fatal(err)
	}
	return data
}

// After a failure the state is missing an entry, which a snapshot would propagate.
func TestNothingIsAppliedAfterAFailure(t *testing.T) {
	unknown := put("k", nil)
	unknown.Version = fsm.CommandVersion + 1
	for name, bad := range map[string][]byte{
		"not an entry":    {0xff, 0xff},
		"a later version": entry(t, unknown),
	} {
		t.Run(name, func(t *testing.T) {
			var failures []error
			a := &adapter{machine: fsm.New(fsm.Options{}), applied: new(waitList), haltChanged: func(h *Halt) { failures = append(failures, h) }}
			if got, ok := a.Apply(&raft.Log{Index: 1, Term: 1, Data: entry(t, put("a", nil))}).([]*commandv1.Result); !ok || len(got) != 1 {
				t.Fatalf("Apply(valid) = %v, want one result", got)
			}
			if got := a.Apply(&raft.Log{Index: 2, Term: 1, Data: bad}); got != nil {
				t.Errorf("Apply(invalid) = %v, want nil", got)
			}
			if len(failures) != 1 {
				t.Fatalf("failures: %v, want one", failures)
			}
			if got := a.Apply(&raft.Log{Index: 3, Term: 1, Data: entry(t, put("b", nil))}); got != nil {
				t.Errorf("Apply after failure = %v, want nil", got)
			}
			if rev := a.machine.Root().Revision(); rev != 1 || a.applied.index != 1 {
				t.Errorf("the state is at revision %d, index %d; want 1 and 1", rev, a.applied.index)
			}
			if _, err := a.Snapshot(); err == nil {
				t.Error("a snapshot was taken")
			}
			if len(failures) != 1 {
				t.Errorf("failures: %v, want no more", failures)
			}
		})
	}
}

func newTestAdapter() *adapter {
	return &adapter{machine: fsm.New(fsm.Options{}), applied: new(waitList), haltChanged: func(*Halt) {}}
}

// A panickingStream stands in for a bug in the code that reads or writes a snapshot.
type panickingStream struct{ raft.DiscardSnapshotSink }

func (*panickingStream) Read([]byte) (int, error)  { panic(strict.Planted) }
func (*panickingStream) Write([]byte) (int, error) { panic(strict.Planted) }

func TestSnapshotThatPanics(t *testing.T) {
	a := newTestAdapter()
	for _, sink := range []raft.SnapshotSink{new(panickingStream), new(raft.DiscardSnapshotSink)} {
		s, err := a.Snapshot()
		if err != nil {
			t.Fatal(err)
		}
		err = s.Persist(sink)
		s.Release()
		if _, want := sink.(*panickingStream); (err != nil) != want || (a.snapshotPanic.Load() != nil) != want {
			t.Errorf("Persist(%T) = %v, and the panic is reported as %v", sink, err, a.snapshotPanic.Load())
		}
	}
}

func TestHaltEndsOnlyWithACompleteState(t *testing.T) {
	a, other := newTestAdapter(), newTestAdapter()
	if err := a.Restore(new(panickingStream)); err == nil || a.halt.Load() == nil {
		t.Fatalf("Restore() = %v, want an error and a halt", err)
	}
	fetch := func(*fsm.Root) (io.ReadCloser, error) {
		var state bytes.Buffer
		_, err := other.machine.Snapshot().WriteTo(&state)
		return io.NopCloser(&state), err
	}
	missed := &raft.Log{Index: 1, Term: 1, Data: entry(t, put("a", nil))}
	a.Apply(missed)
	if err := a.swap(fetch); err == nil || a.halt.Load() == nil {
		t.Errorf("swap() = %v for a state without the missed entry, want an error", err)
	}
	other.Apply(missed)
	if err := a.swap(fetch); err != nil || a.halt.Load() != nil {
		t.Errorf("swap() = %v for a complete state, and the halt is %v", err, a.halt.Load())
	}
}

func TestRecoverySkipsExactlyTheEntriesThatFail(t *testing.T) {
	newer := put("k", nil)
	newer.Version = fsm.CommandVersion + 1
	good, bad := entry(t, put("a", nil)), []byte{0xff, 0xff}
	for _, tc := range []struct {
		log  [][]byte
		skip []uint64
		want string
	}{
		{[][]byte{good, bad, bad, good}, []uint64{2, 3}, "revision 2"},
		{[][]byte{good, bad, bad, good}, []uint64{2}, "--skip-entries 2,3"},
		{[][]byte{good}, []uint64{2}, ErrNothingToSkip.Error()},
		{[][]byte{good, bad}, []uint64{2, 3}, "revision 1"},
		{[][]byte{good, bad}, []uint64{20}, "--skip-entries 2"},
		{[][]byte{good, bad}, nil, "--skip-entries 2"},
		{[][]byte{good, bad}, []uint64{1, 2}, "no entry 1 that fails"},
		{[][]byte{entry(t, newer), good}, []uint64{1}, "upgrade this server"},
	} {
		r := &replayer{adapter: newTestAdapter(), skip: tc.skip, sameMembers: true}
		for i, data := range tc.log {
			r.Apply(&raft.Log{Index: uint64(i + 1), Term: 1, Data: data})
		}
		got := fmt.Sprint("revision ", r.machine.Root().Revision())
		if _, err := r.Snapshot(); err != nil {
			got = err.Error() + "; " + errs.From(err).Hint
		}
		if !strings.Contains(got, tc.want) {
			t.Errorf("skipping %v: got %q, want %q", tc.skip, got, tc.want)
		}
	}
}
