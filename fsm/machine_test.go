package fsm

import (
	"errors"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	commandv1 "trivet/proto/trivet/command/v1"
)

func TestEveryCommandHasARevision(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	results := r.applyEntry(
		r.stamp(cmdPutConfig("a", "1")),
		r.stamp(cmdPutConfig("", "rejected")),
		r.stamp(withRequest(cmdPutConfig("b", "2"), "client/w", 1, 1)),
		r.stamp(withRequest(cmdPutConfig("b", "2"), "client/w", 1, 1)),
	)
	var got []uint64
	for _, res := range results {
		got = append(got, res.GetRevision())
	}
	if diff := cmp.Diff([]uint64{1, 2, 3, 3}, got); diff != "" {
		t.Errorf("result revisions (-want +got):\n%s", diff)
	}
	if root := r.m.Root(); root.Revision() != 4 {
		t.Errorf("Revision() = %d, want 4", root.Revision())
	}
	row, _ := r.m.Root().Config("b")
	if row.GetModifyRevision() != 3 {
		t.Errorf("retry modified the row: %v", compact(row))
	}
}

func TestEntryIsAtomic(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	before := r.m.Root()
	r.applyEntry(r.stamp(cmdPutConfig("a", "1")), r.stamp(cmdPutConfig("b", "2")))
	if before.Revision() != 0 || before.Len(TableConfig) != 0 {
		t.Error("a published root changed")
	}
	after := r.m.Root()
	if after.Revision() != 2 || after.Position() != (Position{Index: 1, Term: 1}) {
		t.Errorf("revision %d at %v, want 2 at {1 1}", after.Revision(), after.Position())
	}
	if after.CommandVersion() != CommandVersion {
		t.Errorf("CommandVersion() = %d, want the current version", after.CommandVersion())
	}
}

func TestEmptyEntryMovesThePosition(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.applyEntry()
	if got := r.m.Root().Position().Index; got != 1 {
		t.Errorf("Position().Index = %d, want 1", got)
	}
}

func TestTimeNeverRunsBackwards(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	for _, stamp := range []int64{epoch + 5, epoch + 3, -7, epoch + 9} {
		c := r.stamp(cmdPutConfig("a", "1"))
		c.Time = stamp
		r.applyEntry(c)
	}
	if got := r.m.Root().Meta().GetTime(); got != epoch+9 {
		t.Errorf("time = epoch+%d, want epoch+9", got-epoch)
	}
	c := r.stamp(cmdPutConfig("a", "1"))
	c.Time = epoch
	r.applyEntry(c)
	if got := r.m.Root().Meta().GetTime(); got != epoch+9 {
		t.Errorf("time after an older stamp = epoch+%d, want epoch+9", got-epoch)
	}
}

// withUnknownField returns a copy of c with an unknown field of the given number.
func withUnknownField(t *testing.T, c *commandv1.Command, number protowire.Number) *commandv1.Command {
	t.Helper()
	raw, err := proto.Marshal(c)
	if err != nil {
		t.Fatal(err)
	}
	raw = protowire.AppendTag(raw, number, protowire.BytesType)
	raw = protowire.AppendBytes(raw, []byte{8, 1})
	out := &commandv1.Command{}
	if err := proto.Unmarshal(raw, out); err != nil {
		t.Fatal(err)
	}
	return out
}

func TestUnknownCommandStopsTheReplica(t *testing.T) {
	t.Parallel()
	newer := cmdPutConfig("b", "2")
	newer.Version = CommandVersion + 1
	for name, c := range map[string]*commandv1.Command{
		"version":                     newer,
		"operation":                   withUnknownField(t, &commandv1.Command{Version: 1}, 999),
		"known and unknown operation": withUnknownField(t, cmdPutConfig("b", "2"), 999),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newFixture(t, Options{})
			r.mustApply(cmdPutConfig("a", "1"))
			before := r.m.Root()
			_, err := r.m.Apply(Position{Index: 7, Term: 3}, &commandv1.Entry{
				Commands: []*commandv1.Command{r.stamp(cmdPutConfig("c", "3")), c},
			})
			var unknown *UnknownCommandError
			if !errors.As(err, &unknown) || unknown.Command != 1 || unknown.Position.Index != 7 {
				t.Fatalf("unexpected error: %v", err)
			}
			for _, part := range []string{"log entry 7", "term 3", "upgrade this server"} {
				if !strings.Contains(err.Error(), part) {
					t.Errorf("error %q does not contain %q", err, part)
				}
			}
			if r.m.Root() != before {
				t.Error("part of the entry became visible")
			}
			// The error is sticky until a restore.
			_, again := r.m.Apply(Position{Index: 8, Term: 3}, &commandv1.Entry{})
			if !errors.Is(again, err) {
				t.Errorf("next entry: %v", again)
			}
			if err := r.m.Restore(strings.NewReader(snapshotOf(t, newFixture(t, Options{}).m))); err != nil {
				t.Fatal(err)
			}
			if _, err := r.m.Apply(Position{Index: 9, Term: 3}, &commandv1.Entry{}); err != nil {
				t.Errorf("after restore: %v", err)
			}
		})
	}
}

func TestUnknownEnvelopeFieldIsIgnored(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	if res := r.applyOne(withUnknownField(t, cmdPutConfig("a", "1"), 15)); res.GetCode() != 0 {
		t.Errorf("unexpected result: %v", compact(res))
	}
}

func TestOperationRequiresItsVersion(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	c := r.stamp(cmdPutConfig("k", "v"))
	c.Version = 0
	if res := r.applyEntry(c)[0]; res.GetCode() != commandv1.Code_CODE_INVALID_ARGUMENT || res.GetReason() != "" {
		t.Errorf("unexpected result: %v", compact(res))
	}
}

func TestMissingStampedID(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	for _, c := range []*commandv1.Command{cmdArriveClient("a"), cmdArriveAgent(agentInfo("a", ""))} {
		c.Version, c.StampedId = 1, ""
		if res := r.applyEntry(c)[0]; res.GetCode() != commandv1.Code_CODE_INTERNAL || !strings.Contains(res.GetMessage(), "no stamped ID") {
			t.Errorf("unexpected result: %v", compact(res))
		}
	}
}

func TestOversizedCommand(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	c := cmdArriveClient("alice")
	c.GetArriveClient().Info.Namespace = strings.Repeat("x", maxCommandBytes)
	if res := r.applyOne(c); res.GetReason() != ReasonTooLarge {
		t.Errorf("unexpected result: %v", compact(res))
	}
}

func TestWorkloadRowIsBounded(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	var last *commandv1.Result
	for i := range 8 {
		last = r.applyOne(&commandv1.Command{Op: &commandv1.Command_ReportWorkloads{
			ReportWorkloads: &commandv1.ReportWorkloads{
				Node: "n" + string(rune('0'+i)),
				Workloads: []*commandv1.WorkloadReport{{
					Namespace: "default", Name: "api", Pods: []*commandv1.Pod{{
						Name: "p", Containers: []*commandv1.Container{{
							Id: strings.Repeat("x", maxCommandBytes-1024),
						}},
					}},
				}},
			},
		}})
	}
	if last.GetReason() != ReasonTooLarge {
		t.Errorf("unexpected result: %v", last.GetReason())
	}
}

func TestOutOfOrderEntry(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.mustApply(cmdPutConfig("a", "1"))
	_, err := r.m.Apply(Position{Index: 1, Term: 1}, &commandv1.Entry{})
	var broken *InvariantError
	if !errors.As(err, &broken) || !strings.Contains(err.Error(), "entry 1 comes after entry 1") {
		t.Errorf("unexpected error: %v", err)
	}
}

func TestMinVersionOfEveryOperation(t *testing.T) {
	t.Parallel()
	ops := (&commandv1.Command{}).ProtoReflect().Descriptor().Oneofs().ByName("op").Fields()
	for i := range ops.Len() {
		c := &commandv1.Command{}
		m := c.ProtoReflect()
		m.Set(ops.Get(i), m.NewField(ops.Get(i)))
		version, ok := MinVersion(c)
		if !ok || version == 0 || version > CommandVersion {
			t.Errorf("%s: version %d, %v", ops.Get(i).Name(), version, ok)
		}
	}
	if _, ok := MinVersion(&commandv1.Command{}); ok {
		t.Error("a command without an operation has a version")
	}
	if version, _ := MinVersion(cmdCreate("session", &commandv1.InterceptSpec{Reconnect: true})); version != 3 {
		t.Errorf("an intercept that asks callers to reconnect has version %d, want 3", version)
	}
}

// An empty operation must neither panic nor create a row.
func TestEmptyOperations(t *testing.T) {
	t.Parallel()
	ops := (&commandv1.Command{}).ProtoReflect().Descriptor().Oneofs().ByName("op").Fields()
	r := newFixture(t, Options{})
	for i := range ops.Len() {
		c := &commandv1.Command{}
		m := c.ProtoReflect()
		m.Set(ops.Get(i), m.NewField(ops.Get(i)))
		r.applyOne(c)
	}
	if d := Diff(nil, r.m.Root()); len(d) != 0 {
		t.Errorf("empty operations created rows: %v", d)
	}
}

func TestRowsAreNeverChangedInPlace(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.mustApply(cmdArriveClient("alice"))
	r.mustApply(cmdArriveAgent(agentInfo("web", "w1")))
	r.mustApply(cmdCreate("alice", interceptSpec("alice", "one", "web", 80)))
	root := r.m.Root()
	row, _ := root.Intercept("alice:one")
	copied := proto.Clone(row)
	digest := root.Digest()
	r.mustApply(cmdReview("agent:w1", "alice:one", 1))
	r.mustApply(cmdDepart("agent:w1"))
	r.mustApply(cmdDepart("alice"))
	if diff := cmp.Diff(copied, proto.Message(row), protocmp.Transform()); diff != "" {
		t.Errorf("the row changed:\n%s", diff)
	}
	if err := root.Verify(); err != nil || root.Digest() != digest {
		t.Errorf("the old root changed: %v", err)
	}
}

func TestNames(t *testing.T) {
	t.Parallel()
	for table := range TableRemovals + 1 {
		if table > 0 && strings.HasPrefix(table.String(), "table") {
			t.Errorf("table %d has no name", table)
		}
	}
	got := []string{Table(0).String(), Table(99).String(), Put.String(), Delete.String(), Op(0).String()}
	if diff := cmp.Diff([]string{"table 0", "table 99", "put", "delete", "op"}, got); diff != "" {
		t.Error(diff)
	}
}

func TestLenOfEveryTable(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	populate(r)
	root := r.m.Root()
	for table := TableSessions; table <= TableRemovals; table++ {
		if root.Len(table) == 0 {
			t.Errorf("%v is empty", table)
		}
	}
	if root.Len(0) != 0 {
		t.Error("table 0 has rows")
	}
}

// populate puts at least one row into every table.
func populate(r *fixture) {
	r.tb.Helper()
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_InitCluster{InitCluster: &commandv1.InitCluster{
		ClusterId: "c1", DedupeKey: secretHash("key"),
	}}})
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_PutServer{PutServer: &commandv1.PutServer{
		Server: &commandv1.ServerRow{Id: "s1", BootId: "b1"},
	}}})
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{
		Node: &commandv1.NodeRow{Name: "n1", Modules: true},
	}}})
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_ReportWorkloads{
		ReportWorkloads: &commandv1.ReportWorkloads{Node: "n1", Workloads: []*commandv1.WorkloadReport{{
			Namespace: "default", Name: "web", Pods: []*commandv1.Pod{{
				Name: "web-1", Uid: "w1", Containers: []*commandv1.Container{{
					Name: "app", Ports: []*commandv1.ContainerPort{{Name: "http", Port: 80}},
				}},
			}},
		}}},
	}})
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_PutIdentity{PutIdentity: &commandv1.PutIdentity{
		Uri: "spiffe://c/client/mallory", Denied: true,
	}}})
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_CreateToken{CreateToken: &commandv1.CreateToken{
		Id: "t1", SecretHash: secretHash("secret"), Role: "client", NameGlob: "*", Uses: 1,
		Ttl: 1e9,
	}}})
	r.mustApply(withRequest(cmdPutConfig("greeting", "hello"), "client/w", 1, 1))
	r.mustApply(cmdArriveClient("alice"))
	r.mustApply(cmdArriveAgent(agentInfo("web", "w1")))
	r.mustApply(cmdCreate("alice", interceptSpec("alice", "gone", "web", 80)))
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_RemoveIntercept{RemoveIntercept: &commandv1.RemoveIntercept{Id: "alice:gone"}}})
	r.mustApply(withRequest(cmdCreate("alice", interceptSpec("alice", "one", "web", 80)), "client/w", 2, 1))
	r.mustApply(withRequest(cmdReview("agent:w1", "alice:one", 1), "server/s1/b1", 1, 1))
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_PutKey{PutKey: &commandv1.PutKey{
		Key: &commandv1.KeyRow{Id: "issuing/1", Kind: "issuing", Sealed: []byte("sealed"), Active: true},
	}}})
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_PutPolicy{PutPolicy: &commandv1.PutPolicy{
		Policy: &commandv1.PolicyRow{Name: "all", AllowSteal: true, AllowCopy: true, AllowReplace: true, WithheldEnvironment: []string{"AWS_*"}},
	}}})
	r.mustApply(cmdPutBundle("snoop", "a"))
	r.mustApply(cmdPutBundle("snoop", "b"))
	generation := deploy(r.mustApply, cmdStartRollout("snoop", "a")).GetRevision()
	r.mustApply(cmdAssign("snoop", generation, "a", "n1"))
	start := cmdStartRollout("snoop", "b", 50, 100)
	start.StampedId, start.GetStartRollout().Preflight = "r1", true
	r.mustApply(start)
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_ReportPreflight{ReportPreflight: &commandv1.ReportPreflight{Rollout: "r1", Node: "n1"}}})
}
