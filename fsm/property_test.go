package fsm

import (
	"bytes"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"
	"pgregory.net/rapid"

	commandv1 "trivet/proto/trivet/command/v1"
)

// TestRandomCommands checks that the state stays valid, does not depend on batching
// or snapshots, and can be reconstructed from events.
func TestRandomCommands(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := New(Options{RingSize: 16})
		f := &follower{cursor: m.Watch(0), rows: map[string]string{}}
		lazy := &follower{cursor: m.Watch(0), rows: map[string]string{}}
		n := rapid.IntRange(1, 60).Draw(t, "commands")
		cut := rapid.IntRange(0, n-1).Draw(t, "cut")
		var log []*commandv1.Command
		var results []*commandv1.Result
		var snapshot bytes.Buffer
		now := epoch
		for i := range n {
			c := genCommand(t, now)
			now = max(now, c.GetTime())
			if seen := c.GetSetIntercept(); seen != nil && rapid.Bool().Draw(t, "fresh") {
				row, _ := m.Root().Intercept(seen.GetId())
				seen.SeenModifyRevision = row.GetModifyRevision()
			}
			log = append(log, proto.Clone(c).(*commandv1.Command))
			res, err := m.Apply(Position{Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{c}})
			if err != nil {
				t.Fatal(err)
			}
			results = append(results, res...)
			checkRoot(t, m.Root())
			f.catchUp()
			if i == cut {
				if _, err := m.Snapshot().WriteTo(&snapshot); err != nil {
					t.Fatal(err)
				}
			}
		}
		want := contents(m.Root())
		f.catchUp()
		lazy.catchUp()
		if diff := cmp.Diff(want, f.rows); diff != "" {
			t.Fatalf("a follower differs:\n%s", diff)
		}
		if diff := cmp.Diff(want, lazy.rows); diff != "" {
			t.Fatalf("a slow follower differs:\n%s", diff)
		}

		batched := New(Options{})
		replay(t, batched, log, results)
		checkMachinesEqual(t, m, batched)

		resumed := New(Options{})
		if err := resumed.Restore(&snapshot); err != nil {
			t.Fatal(err)
		}
		replay(t, resumed, log[cut+1:], results[cut+1:])
		checkMachinesEqual(t, m, resumed)
	})
}

func checkRoot(t *rapid.T, root *Root) {
	t.Helper()
	if err := root.Verify(); err != nil {
		t.Fatal(err)
	}
}

// replay applies a log in entries of random size and compares the results.
func replay(t *rapid.T, m *Machine, log []*commandv1.Command, want []*commandv1.Result) {
	t.Helper()
	var got []*commandv1.Result
	for rest := log; len(rest) > 0; {
		n := rapid.IntRange(1, len(rest)).Draw(t, "batch")
		entry := &commandv1.Entry{}
		for _, c := range rest[:n] {
			entry.Commands = append(entry.Commands, proto.Clone(c).(*commandv1.Command))
		}
		res, err := m.Apply(Position{Term: 1}, entry)
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, res...)
		rest = rest[n:]
	}
	if diff := cmp.Diff(want, got, protocmp.Transform(), cmpopts.EquateEmpty()); diff != "" {
		t.Fatalf("results differ:\n%s", diff)
	}
}

func checkMachinesEqual(t *rapid.T, a, b *Machine) {
	t.Helper()
	if d := Diff(a.Root(), b.Root()); len(d) != 0 {
		t.Fatalf("states differ: %v", formatEvents(d))
	}
	if a.Root().Digest() != b.Root().Digest() {
		t.Fatal("digests differ")
	}
}

func TestDigestCoversAllState(t *testing.T) {
	t.Parallel()
	digests := map[[32]byte]string{}
	checkUnique := func(name string, root *Root) {
		t.Helper()
		if other, ok := digests[root.Digest()]; ok {
			t.Errorf("%s has the digest of %s", name, other)
		}
		digests[root.Digest()] = name
	}
	checkUnique("nothing", New(Options{}).Root())
	r := newFixture(t, Options{})
	r.applyOne(cmdPutConfig("", "rejected"))
	checkUnique("a rejected command", r.m.Root())
	for name, c := range map[string]*commandv1.Command{
		"a row":           cmdPutConfig("a", "1"),
		"another value":   cmdPutConfig("a", "2"),
		"another key":     cmdPutConfig("b", "1"),
		"a stored result": withRequest(cmdPutConfig("a", "1"), "client/w", 1, 1),
		"another number":  withRequest(cmdPutConfig("a", "1"), "client/w", 2, 1),
		"another writer":  withRequest(cmdPutConfig("a", "1"), "client/v", 1, 1),
		"another lowest":  withRequest(cmdPutConfig("a", "1"), "client/w", 2, 2),
		"another time":    {Time: epoch + 1, Op: cmdPutConfig("a", "1").Op},
		"another table":   cmdArriveClient("a"),
		"another cluster": {Op: &commandv1.Command_InitCluster{InitCluster: &commandv1.InitCluster{ClusterId: "c", DedupeKey: secretHash("k")}}},
	} {
		r := newFixture(t, Options{})
		r.mustApply(c)
		checkUnique(name, r.m.Root())
	}
}
