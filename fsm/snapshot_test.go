package fsm

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	commandv1 "trivet/proto/trivet/command/v1"
)

func snapshotOf(tb testing.TB, m *Machine) string {
	tb.Helper()
	var out bytes.Buffer
	n, err := m.Snapshot().WriteTo(&out)
	if err != nil || n != int64(out.Len()) {
		tb.Fatalf("wrote %d of %d bytes: %v", n, out.Len(), err)
	}
	return out.String()
}

func restoreFixture(tb testing.TB, snapshot string) *fixture {
	tb.Helper()
	r := newFixture(tb, Options{})
	if err := r.m.Restore(strings.NewReader(snapshot)); err != nil {
		tb.Fatal(err)
	}
	r.index = r.m.Root().Position().Index
	return r
}

func TestSnapshotRoundTrip(t *testing.T) {
	t.Parallel()
	a := newFixture(t, Options{})
	populate(a)
	snapshot := snapshotOf(t, a.m)
	b := restoreFixture(t, snapshot)
	checkSameState(t, a.m.Root(), b.m.Root())
	if snapshotOf(t, b.m) != snapshot {
		t.Error("the snapshot of the restored state differs")
	}
	if err := b.m.Root().Verify(); err != nil {
		t.Error(err)
	}

	// Both machines must handle further commands, including retries, identically.
	b.now, b.stamps = a.now, a.stamps
	steps := []func() *commandv1.Command{
		func() *commandv1.Command { return withRequest(cmdPutConfig("greeting", "hello"), "client/w", 1, 1) },
		func() *commandv1.Command { return withRequest(cmdPutConfig("greeting", "hola"), "client/w", 3, 2) },
		func() *commandv1.Command { return cmdDepart("agent:w1") },
		func() *commandv1.Command { return cmdArriveAgent(agentInfo("web", "w2")) },
		func() *commandv1.Command { return cmdCreate("alice", interceptSpec("alice", "two", "web", 80)) },
		func() *commandv1.Command { return cmdDepart("alice") },
	}
	for _, step := range steps {
		ra, rb := a.applyOne(step()), b.applyOne(step())
		if diff := cmp.Diff(ra, rb, protocmp.Transform()); diff != "" {
			t.Errorf("results differ:\n%s", diff)
		}
		checkSameState(t, a.m.Root(), b.m.Root())
	}
}

func checkSameState(t *testing.T, a, b *Root) {
	t.Helper()
	for _, e := range Diff(a, b) {
		t.Errorf("%v %v %s differs", e.Op, e.Table, e.Key)
	}
	if a.Revision() != b.Revision() || a.Position() != b.Position() ||
		a.CommandVersion() != b.CommandVersion() || a.dedupeBytes != b.dedupeBytes {
		t.Errorf("revision %d at %v, revision %d at %v",
			a.Revision(), a.Position(), b.Revision(), b.Position())
	}
	if a.Digest() != b.Digest() {
		t.Error("digests differ")
	}
}

func TestSnapshotSplitsLargeWriters(t *testing.T) {
	t.Parallel()
	a := newFixture(t, Options{})
	for i := range uint64(120) {
		c := cmdArriveClient(fmt.Sprintf("client-%d", i))
		pad(c.GetArriveClient().GetInfo(), 3<<10)
		a.mustApply(withRequest(c, "server/s1/b1", i+1, 1))
	}
	snapshot := snapshotOf(t, a.m)
	records := 0
	for _, f := range frames(t, snapshot) {
		if f.GetRecord().GetTable() == uint32(TableDedupe) {
			records++
		}
	}
	if records < 2 {
		t.Errorf("unexpected record count %d", records)
	}
	checkSameState(t, a.m.Root(), restoreFixture(t, snapshot).m.Root())
}

func TestSnapshotIsImmutable(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	populate(r)
	s := r.m.Snapshot()
	digest := s.Root().Digest()
	r.mustApply(cmdDepart("alice"))
	var out bytes.Buffer
	if _, err := s.WriteTo(&out); err != nil {
		t.Fatal(err)
	}
	if got := restoreFixture(t, out.String()).m.Root().Digest(); got != digest {
		t.Error("snapshot includes a later change")
	}
}

func TestRestoreEpoch(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	populate(r)
	var out bytes.Buffer
	if _, err := mustRestore(t, r.m.Snapshot(), r.m.Root()).WriteTo(&out); err != nil {
		t.Fatal(err)
	}
	if got := r.m.Root().Meta().GetRestoreEpoch(); got != 0 {
		t.Errorf("source restore epoch = %d, want 0", got)
	}
	if got := restoreFixture(t, out.String()).m.Root().Meta().GetRestoreEpoch(); got != 1 {
		t.Errorf("restore epoch = %d, want 1", got)
	}
}

func TestSnapshotWriteErrorIsReported(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	populate(r)
	full := errors.New("disk full")
	if _, err := r.m.Snapshot().WriteTo(failingWriter{full}); !errors.Is(err, full) {
		t.Errorf("unexpected error: %v", err)
	}
	for range 3 {
		c := cmdPutConfig("big", strings.Repeat("x", maxConfigValue))
		c.GetPutConfig().Key += strings.Repeat("x", r.stamps)
		r.mustApply(c)
	}
	if _, err := r.m.Snapshot().WriteTo(failingWriter{full}); !errors.Is(err, full) {
		t.Errorf("unexpected error: %v", err)
	}
}

type failingWriter struct{ err error }

func (w failingWriter) Write([]byte) (int, error) { return 0, w.err }

// frames decodes a snapshot's frames.
func frames(tb testing.TB, snapshot string) []*commandv1.SnapshotFrame {
	tb.Helper()
	var out []*commandv1.SnapshotFrame
	rest := []byte(snapshot)
	for len(rest) > 0 {
		size, n := binary.Uvarint(rest)
		f := &commandv1.SnapshotFrame{}
		if err := proto.Unmarshal(rest[n:n+int(size)], f); err != nil {
			tb.Fatal(err)
		}
		out = append(out, f)
		rest = rest[n+int(size):]
	}
	return out
}

// encodeFrames serializes a snapshot. Unless keep is set, it recomputes the
// trailer's count and checksum.
func encodeFrames(tb testing.TB, list []*commandv1.SnapshotFrame, keep bool) string {
	tb.Helper()
	var out []byte
	records := uint64(0)
	for _, f := range list {
		if f.GetRecord() != nil {
			records++
		}
		if trailer := f.GetTrailer(); trailer != nil && !keep {
			sum := sha256.Sum256(out)
			trailer.Records, trailer.Sha256 = records, sum[:]
		}
		raw, err := proto.MarshalOptions{Deterministic: true}.Marshal(f)
		if err != nil {
			tb.Fatal(err)
		}
		out = binary.AppendUvarint(out, uint64(len(raw)))
		out = append(out, raw...)
	}
	return string(out)
}

func record(tb testing.TB, table Table, row proto.Message) *commandv1.SnapshotFrame {
	tb.Helper()
	raw, err := proto.Marshal(row)
	if err != nil {
		tb.Fatal(err)
	}
	return &commandv1.SnapshotFrame{Frame: &commandv1.SnapshotFrame_Record{
		Record: &commandv1.SnapshotRecord{Table: uint32(table), Row: raw},
	}}
}

// checkRestoreFails verifies that a snapshot is rejected and the state is
// unchanged.
func checkRestoreFails(t *testing.T, snapshot, want string) {
	t.Helper()
	r := newFixture(t, Options{})
	r.mustApply(cmdPutConfig("mine", "stays"))
	before := r.m.Root()
	err := r.m.Restore(strings.NewReader(snapshot))
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("Restore() = %v, want an error containing %q", err, want)
	}
	if r.m.Root() != before {
		t.Error("the state was replaced")
	}
	r.mustApply(cmdPutConfig("mine", "still writable"))
}

func TestRestoreRejectsCorruption(t *testing.T) {
	t.Parallel()
	source := newFixture(t, Options{})
	populate(source)
	good := snapshotOf(t, source.m)

	for name, c := range map[string]struct {
		change func([]*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame
		keep   bool
		want   string
	}{
		"no header": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame { return f[1:] },
			want:   "no header",
		},
		"two headers": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				return append(f[:1:1], f...)
			},
			want: "neither record nor trailer",
		},
		"empty frame": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				return append([]*commandv1.SnapshotFrame{f[0], {}}, f[1:]...)
			},
			want: "neither record nor trailer",
		},
		"other format": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				f[0].GetHeader().Format = 9
				return f
			},
			want: "it has format 9, and this build reads up to format 1",
		},
		"newer commands": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				f[0].GetHeader().CommandVersion = 9
				return f
			},
			want: "it has command version 9, and this build reads up to command version",
		},
		"no meta row": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				f[0].GetHeader().Meta = nil
				return f
			},
			want: "no meta row",
		},
		"negative time": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				f[0].GetHeader().Meta.Time = -1
				return f
			},
			want: "time is negative",
		},
		"other revision": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				f[0].GetHeader().Revision++
				return f
			},
			want: "digest in the trailer",
		},
		"record missing": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				return append(f[:2:2], f[3:]...)
			},
			keep: true,
			want: "the trailer counts",
		},
		"record changed": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				f[1].GetRecord().Optional = true
				return f
			},
			keep: true,
			want: "hash in the trailer",
		},
		"record forged": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				return append(f[:1:1], append([]*commandv1.SnapshotFrame{record(t, TableConfig,
					&commandv1.ConfigRow{Key: "x", CreateRevision: 1, ModifyRevision: 1})}, f[1:]...)...)
			},
			want: "digest in the trailer",
		},
		"record twice": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				return append(f[:2:2], f[1:]...)
			},
			want: "is duplicated",
		},
		"unknown table": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				return append(f[:1:1], append([]*commandv1.SnapshotFrame{record(t, 77,
					&commandv1.ConfigRow{})}, f[1:]...)...)
			},
			want: "table 77 is unknown",
		},
		"bytes after the end": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				return append(f, f[1])
			},
			want: "bytes after the trailer",
		},
		"undecodable row": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				f[1].GetRecord().Row = []byte{0xFF}
				return f
			},
			want: "decode row",
		},
		"orphaned intercept": {
			change: func(f []*commandv1.SnapshotFrame) []*commandv1.SnapshotFrame {
				return withoutTable(f, TableSessions)
			},
			want: "has no client session",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			checkRestoreFails(t, encodeFrames(t, c.change(frames(t, good)), c.keep), c.want)
		})
	}
}

func withoutTable(list []*commandv1.SnapshotFrame, table Table) []*commandv1.SnapshotFrame {
	var out []*commandv1.SnapshotFrame
	for _, f := range list {
		if f.GetRecord() == nil || f.GetRecord().GetTable() != uint32(table) {
			out = append(out, f)
		}
	}
	return out
}

func TestRestoreRejectsMalformedRows(t *testing.T) {
	t.Parallel()
	result, err := proto.Marshal(&commandv1.Result{})
	if err != nil {
		t.Fatal(err)
	}
	answers := []*commandv1.DedupeResult{{Number: 1, Result: result}}
	for name, c := range map[string]struct {
		rows []*commandv1.SnapshotFrame
		want string
	}{
		"session of no kind": {
			[]*commandv1.SnapshotFrame{record(t, TableSessions, &commandv1.SessionRow{Id: "a"})},
			"neither a client nor an agent",
		},
		"session under the other kind's id": {
			[]*commandv1.SnapshotFrame{record(t, TableSessions, &commandv1.SessionRow{
				Id: "a", Kind: commandv1.SessionKind_SESSION_KIND_AGENT, Agent: agentInfo("web", "w1"),
			})},
			"id of the other kind",
		},
		"row without a key": {
			[]*commandv1.SnapshotFrame{record(t, TableTokens, &commandv1.TokenRow{})},
			"no key",
		},
		"workload without a name": {
			[]*commandv1.SnapshotFrame{record(t, TableWorkloads, &commandv1.WorkloadRow{Namespace: "a"})},
			"malformed",
		},
		"pods out of order": {
			[]*commandv1.SnapshotFrame{record(t, TableWorkloads, &commandv1.WorkloadRow{
				Namespace: "a", Name: "b", Pods: []*commandv1.Pod{{Node: "2"}, {Node: "1"}},
			})},
			"malformed",
		},
		"intercept under another name": {
			[]*commandv1.SnapshotFrame{
				record(t, TableSessions, &commandv1.SessionRow{
					Id: "a", Kind: commandv1.SessionKind_SESSION_KIND_CLIENT,
					Client: cmdArriveClient("a").GetArriveClient().GetInfo(),
				}),
				record(t, TableIntercepts, &commandv1.InterceptRow{Id: "a:b", SessionId: "a"}),
			},
			"id that is not its own",
		},
		"intercept with a missing agent": {
			[]*commandv1.SnapshotFrame{
				record(t, TableSessions, &commandv1.SessionRow{
					Id: "a", Kind: commandv1.SessionKind_SESSION_KIND_CLIENT,
					Client: cmdArriveClient("a").GetArriveClient().GetInfo(),
				}),
				record(t, TableIntercepts, &commandv1.InterceptRow{
					Id: "a:b", SessionId: "a", Spec: interceptSpec("a", "b", "web", 80), AgentSessionId: "agent:x",
				}),
			},
			"which is gone",
		},
		"module without its bundle": {
			[]*commandv1.SnapshotFrame{record(t, TableModules, &commandv1.ModuleRow{
				Name: "snoop", Digest: digestOf("a"), State: deployed,
			})},
			"module \"snoop\" is malformed",
		},
		"orphaned instance": {
			[]*commandv1.SnapshotFrame{record(t, TableInstances, &commandv1.InstanceRow{
				Module: "snoop", Node: "n1", Digest: digestOf("a"), DesiredState: deployed,
			})},
			"malformed or orphaned",
		},
		"two rollouts at a time": {
			[]*commandv1.SnapshotFrame{
				record(t, TableBundles, &commandv1.BundleRow{Digest: digestOf("a"), Module: "snoop"}),
				record(t, TableModules, &commandv1.ModuleRow{Name: "snoop", State: undeployed}),
				record(t, TableRollouts, &commandv1.RolloutRow{Id: "1", Module: "snoop", ToDigest: digestOf("a"), Waves: []uint32{100}, State: rolloutRunning}),
				record(t, TableRollouts, &commandv1.RolloutRow{Id: "2", Module: "snoop", ToDigest: digestOf("a"), Waves: []uint32{100}, State: rolloutPaused}),
			},
			"rollout \"2\" is malformed, orphaned or overlaps another",
		},
		"writer with a negative time": {
			[]*commandv1.SnapshotFrame{record(t, TableDedupe, &commandv1.DedupeRow{Writer: "w", UsedAt: -1})},
			"malformed",
		},
		"inconsistent writer": {
			[]*commandv1.SnapshotFrame{
				record(t, TableDedupe, &commandv1.DedupeRow{Writer: "w", Lowest: 1}),
				record(t, TableDedupe, &commandv1.DedupeRow{Writer: "w", Lowest: 2}),
			},
			"differs between its records",
		},
		"duplicate result": {
			[]*commandv1.SnapshotFrame{
				record(t, TableDedupe, &commandv1.DedupeRow{Writer: "w", Results: answers}),
				record(t, TableDedupe, &commandv1.DedupeRow{Writer: "w", Results: answers}),
			},
			"is duplicated",
		},
		"undecodable result": {
			[]*commandv1.SnapshotFrame{record(t, TableDedupe, &commandv1.DedupeRow{
				Writer: "w", Results: []*commandv1.DedupeResult{{Number: 1, Result: []byte{0xFF}}},
			})},
			"decode result 1",
		},
		"row from the future": {
			[]*commandv1.SnapshotFrame{record(t, TableConfig, &commandv1.ConfigRow{
				Key: "a", CreateRevision: 1, ModifyRevision: 1,
			})},
			"has revisions 1 and 1 at revision 0",
		},
		"writer from the future": {
			[]*commandv1.SnapshotFrame{record(t, TableDedupe, &commandv1.DedupeRow{
				Writer: "w", ModifyRevision: 1,
			})},
			"is from revision 1",
		},
		"result from the future": {
			[]*commandv1.SnapshotFrame{record(t, TableDedupe, &commandv1.DedupeRow{
				Writer: "w", Results: []*commandv1.DedupeResult{{Number: 1, Result: []byte{8, 1}}},
			})},
			"is from revision 1",
		},
		"undecodable writer": {
			[]*commandv1.SnapshotFrame{{Frame: &commandv1.SnapshotFrame_Record{
				Record: &commandv1.SnapshotRecord{Table: uint32(TableDedupe), Row: []byte{0xFF}},
			}}},
			"decode row",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			list := frames(t, snapshotOf(t, New(Options{})))
			list = append(list[:1:1], append(c.rows, list[1:]...)...)
			checkRestoreFails(t, encodeFrames(t, list, false), c.want)
		})
	}
}

func TestOptionalTableIsSkipped(t *testing.T) {
	t.Parallel()
	source := newFixture(t, Options{})
	populate(source)
	list := frames(t, snapshotOf(t, source.m))
	extra := record(t, 77, &commandv1.ConfigRow{Key: "x"})
	extra.GetRecord().Optional = true
	list = append(list[:1:1], append([]*commandv1.SnapshotFrame{extra}, list[1:]...)...)
	checkSameState(t, source.m.Root(), restoreFixture(t, encodeFrames(t, list, false)).m.Root())
}

func TestDigestOfAnotherSchemaIsNotCompared(t *testing.T) {
	t.Parallel()
	source := newFixture(t, Options{})
	populate(source)
	list := frames(t, snapshotOf(t, source.m))
	list[0].GetHeader().Schema = SchemaVersion - 1
	list[len(list)-1].GetTrailer().Digest = []byte("digest of another schema")
	checkSameState(t, source.m.Root(), restoreFixture(t, encodeFrames(t, list, false)).m.Root())
}

func TestDeclaredSizeIsNotAllocated(t *testing.T) {
	t.Parallel()
	// The frame declares 15 MiB but holds a few bytes.
	short := append(binary.AppendUvarint(nil, 15<<20), "short"...)
	f := &frameReader{in: bufio.NewReader(bytes.NewReader(short)), hash: sha256.New()}
	if _, err := f.next(); !errors.Is(err, io.ErrUnexpectedEOF) {
		t.Errorf("unexpected error: %v", err)
	}
	if size := f.buf.Cap(); size > 1<<20 {
		t.Errorf("%d bytes allocated", size)
	}
	checkRestoreFails(t, string(binary.AppendUvarint(nil, maxFrame+1)), "larger than")
}

func TestRestoreReadsInPieces(t *testing.T) {
	t.Parallel()
	source := newFixture(t, Options{})
	populate(source)
	r := newFixture(t, Options{})
	err := r.m.Restore(iotest.OneByteReader(strings.NewReader(snapshotOf(t, source.m))))
	if err != nil {
		t.Fatal(err)
	}
	checkSameState(t, source.m.Root(), r.m.Root())
	broken := errors.New("read failed")
	if err := r.m.Restore(iotest.ErrReader(broken)); !errors.Is(err, broken) {
		t.Errorf("unexpected error: %v", err)
	}
}
