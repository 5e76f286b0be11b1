package fsm

import (
	"bytes"
	"compress/gzip"
	"encoding/gob"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/released"
)

// A savedStep is an entry, and what a released build made of it; see test/formats/record.
type savedStep struct {
	Index, Term   uint64
	Entry         []byte
	Results       [][]byte
	Digest, State []byte
}

func loadLogs(t *testing.T, commit string) (logs [][]savedStep) {
	t.Helper()
	file, err := os.ReadFile(filepath.Join("..", released.Files(commit), "log", "logs.gob.gz"))
	if err != nil {
		t.Fatal(err)
	}
	plain, err := gzip.NewReader(bytes.NewReader(file))
	if err != nil {
		t.Fatal(err)
	}
	if err := gob.NewDecoder(plain).Decode(&logs); err != nil {
		t.Fatal(err)
	}
	return logs
}

func decodeSaved[M proto.Message](t *testing.T, data []byte, m M) M {
	t.Helper()
	if err := proto.Unmarshal(data, m); err != nil {
		t.Fatal(err)
	}
	return m
}

// apply returns the step's commands, and their results now and then.
func (s savedStep) apply(t *testing.T, m *Machine) (commands []*commandv1.Command, got, want []*commandv1.Result) {
	t.Helper()
	got, err := m.Apply(Position{Index: s.Index, Term: s.Term}, decodeSaved(t, s.Entry, new(commandv1.Entry)))
	if err != nil {
		t.Fatal(err)
	}
	for _, res := range s.Results {
		want = append(want, decodeSaved(t, res, new(commandv1.Result)))
	}
	return decodeSaved(t, s.Entry, new(commandv1.Entry)).GetCommands(), got, want
}

func (s savedStep) restore(t *testing.T) *Machine {
	t.Helper()
	m := New(Options{RingSize: 1})
	if err := m.Restore(bytes.NewReader(s.State)); err != nil {
		t.Fatal(err)
	}
	return m
}

// TestReleasedLogs fails if a rule has changed for a command version that was released. Since the digests
// are equal too, a server can compare its state with those of a release.
func TestReleasedLogs(t *testing.T) {
	t.Parallel()
	for _, commit := range released.Commits()[1:] {
		accepted := map[reflect.Type]bool{}
		for n, log := range loadLogs(t, commit) {
			m := New(Options{RingSize: 1})
			for _, step := range log {
				commands, got, want := step.apply(t, m)
				for i, c := range commands {
					if !proto.Equal(got[i], want[i]) {
						t.Fatalf("%s, log %d, entry %d: %s\ngives %s\ngave  %s", commit, n, step.Index, compact(c), compact(got[i]), compact(want[i]))
					}
					accepted[reflect.TypeOf(c.GetOp())] = accepted[reflect.TypeOf(c.GetOp())] || got[i].GetCode() == commandv1.Code_CODE_OK
				}
				if digest := m.Root().Digest(); !bytes.HasPrefix(digest[:], step.Digest) {
					t.Fatalf("%s, log %d, entry %d: %s changes the state in another way than it did", commit, n, step.Index, compact(commands[0]))
				}
				if step.State != nil && step.restore(t).Root().Digest() != m.Root().Digest() {
					t.Fatalf("%s, log %d, entry %d: the snapshot gives another state", commit, n, step.Index)
				}
			}
		}
		for op, a := range appliers {
			if !accepted[op] && a.minVersion == 1 {
				t.Errorf("the logs of %s lack %v", commit, op)
			}
		}
	}
}

// TestLogsOfFirstRelease checks that their states lose nothing under the rules that version 1 has now.
func TestLogsOfFirstRelease(t *testing.T) {
	t.Parallel()
	for n, log := range loadLogs(t, released.Commits()[0]) {
		m := New(Options{RingSize: 1})
		for _, step := range log {
			step.apply(t, m)
			if step.State == nil {
				continue
			}
			if err := m.Root().Verify(); err != nil {
				t.Fatalf("log %d, entry %d: %v", n, step.Index, err)
			}
			if before, after := frames(t, string(step.State)), frames(t, snapshotOf(t, step.restore(t))); !hasSameRecords(before, after) {
				t.Errorf("log %d, entry %d: the snapshot does not open whole", n, step.Index)
			}
			then, now := listLasting(step.restore(t)), listLasting(m)
			// Both releases evict bundles when there are too many.
			maps.DeleteFunc(now, func(key, _ string) bool {
				return then[key] == "" && m.aside.bundles[strings.TrimPrefix(key, "bundle ")].row != nil
			})
			if diff := cmp.Diff(then, now); diff != "" {
				t.Errorf("log %d, entry %d: the state differs (-then +now):\n%s", n, step.Index, diff)
				break
			}
		}
	}
}

func hasSameRecords(a, b []*commandv1.SnapshotFrame) bool {
	return slices.EqualFunc(a, b, func(a, b *commandv1.SnapshotFrame) bool {
		return proto.Equal(a.GetRecord(), b.GetRecord()) && proto.Equal(a.GetHeader().GetMeta(), b.GetHeader().GetMeta())
	})
}

// listLasting returns the rows of m and its discarded bundles, without what the second release does differently.
func listLasting(m *Machine) map[string]string {
	rows := map[string]string{"meta": compact(m.Root().Meta())}
	for _, e := range Diff(nil, m.Root()) {
		switch row := proto.Clone(e.New).(type) {
		case *commandv1.BundleRow:
			rows["bundle "+e.Key] = "signed by " + row.GetSigner()
		case *commandv1.NodeRow:
			row.RegisteredAt, row.ModulesAbsentAt, row.ReportedAt = 0, 0, 0
			rows["node "+e.Key] = compact(row)
		case *commandv1.InstanceRow:
			rows["instance "+e.Key] = fmt.Sprint(row.GetDigest(), row.GetDesiredState())
		case *commandv1.InterceptRow:
			row.Message = row.GetMessage()[:min(len(row.GetMessage()), 20)] // the ends of some differ
			rows["intercept "+e.Key] = compact(row)
		default:
			rows[e.Table.String()+" "+e.Key] = compact(row)
		}
	}
	for digest, b := range m.aside.bundles {
		rows["bundle "+digest] = "signed by " + b.row.GetSigner()
	}
	return rows
}
