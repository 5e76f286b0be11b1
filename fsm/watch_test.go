package fsm

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"

	commandv1 "trivet/proto/trivet/command/v1"
)

// formatEvents formats events for comparison.
func formatEvents(events []Event) []string {
	out := []string{}
	for _, e := range events {
		out = append(out, fmt.Sprintf("%d %v %v/%s", e.Revision, e.Op, e.Table, e.Key))
	}
	return out
}

func isReady(c *Cursor) bool { return isClosed(c.Wait()) }

func isClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

func TestFilterThatPanicsFailsOnlyItsReader(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	c := r.m.WatchFrom(r.m.Root())
	wake := c.WaitFor("", func(*Root, Event) bool { panic("planted") })
	r.mustApply(cmdPutConfig("k", "1"))
	r.mustApply(cmdPutConfig("k", "2"))
	<-wake
	defer func() {
		if v := recover(); v != "planted" {
			t.Errorf("Next() panicked with %v, want the filter's value", v)
		}
	}()
	c.Next()
}

func TestWaitFor(t *testing.T) {
	t.Parallel()
	const ringSize, flushAfter = 128, 64
	r := newFixture(t, Options{RingSize: ringSize})
	c := r.m.WatchFrom(r.m.Root())
	// count returns how many changes of key it takes to wake c.
	count := func(key string) int {
		c.Next()
		wake := c.WaitFor("", func(_ *Root, e Event) bool { return e.Key == "mine" })
		for n := 1; n <= flushAfter; n++ {
			r.mustApply(cmdPutConfig(key, fmt.Sprint(n)))
			select {
			case <-wake:
				if b := c.Next(); len(b.Events) != 1 || b.Events[0].Revision != r.m.Root().Revision() || b.Resync {
					t.Errorf("batch after %d changes = %+v, want only the last one", n, b)
				}
				return n
			default:
			}
		}
		return -1
	}
	count("first")
	if other, mine := count("other"), count("mine"); other != flushAfter || mine != 1 {
		t.Errorf("woke after %d changes that do not match and %d that do, want %d and 1", other, mine, flushAfter)
	}
}

func TestEarlierWaitForSkipsNothing(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	c := r.m.WatchFrom(r.m.Root())
	c.WaitFor("", func(_ *Root, e Event) bool { return e.Key == "mine" })
	r.mustApply(cmdPutConfig("other", "1"))
	c.Next()
	r.mustApply(cmdPutConfig("other", "2"))
	r.mustApply(cmdPutConfig("mine", "1"))
	if got := c.Next().Events; len(got) != 2 {
		t.Errorf("got the events %+v, want both since the last batch", got)
	}
}

func TestWaitForOfNode(t *testing.T) {
	t.Parallel()
	workload := func(nodes ...string) *commandv1.WorkloadRow {
		row := &commandv1.WorkloadRow{Namespace: "default", Name: "web"}
		for _, node := range nodes {
			row.Pods = append(row.Pods, &commandv1.Pod{Node: node})
		}
		return row
	}
	intercept := func(workload string) *commandv1.InterceptRow {
		return &commandv1.InterceptRow{Spec: interceptSpec("alice", "i", workload, 80)}
	}
	others := slices.Repeat([]Event{{New: &commandv1.InstanceRow{Node: "b"}}}, 2*maxFiltered)
	r := newFixture(t, Options{})
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: &commandv1.NodeRow{Name: "a"}}}})
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_ReportWorkloads{ReportWorkloads: &commandv1.ReportWorkloads{
		Node: "a", Workloads: []*commandv1.WorkloadReport{{Namespace: "default", Name: "web", Pods: []*commandv1.Pod{{Name: "web-1"}}}},
	}}})
	for _, tt := range []struct {
		name   string
		events []Event
		want   bool
	}{
		{"its row", []Event{{Old: &commandv1.NodeRow{Name: "a"}}}, true},
		{"another's row", []Event{{New: &commandv1.NodeRow{Name: "b"}}}, false},
		{"its pre-flight result", []Event{{New: &commandv1.PreflightRow{Node: "a"}}}, true},
		{"many instances of others", others, false},
		{"its instance among those", append(others, Event{New: &commandv1.InstanceRow{Node: "a"}}), true},
		{"a pod that leaves it", []Event{{Old: workload("a", "b"), New: workload("b")}}, true},
		{"pods elsewhere", []Event{{Old: workload("b"), New: workload("b", "c")}}, false},
		{"an intercept of its pod", []Event{{Old: intercept("web"), New: intercept("db")}}, true},
		{"another intercept", []Event{{New: intercept("db")}}, false},
		{"a session", []Event{{New: new(commandv1.SessionRow)}}, false},
		{"a module", []Event{{New: new(commandv1.ModuleRow)}}, true},
	} {
		m := newFixture(t, Options{}).m
		wake := m.WatchFrom(m.Root()).WaitFor("a", func(*Root, Event) bool { return true })
		m.ring.publish(r.m.Root(), tt.events, 0, func(*Root) {})
		if got := isClosed(wake); got != tt.want {
			t.Errorf("%s wakes the node: %t, want %t", tt.name, got, tt.want)
		}
	}
}

func TestWatchFromNow(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.mustApply(cmdPutConfig("a", "1"))
	c := r.m.WatchFrom(r.m.Root())
	if isReady(c) {
		t.Error("cursor is ready without events")
	}
	if b := c.Next(); len(b.Events) != 0 || b.Root != r.m.Root() || b.Resync || b.Full {
		t.Errorf("first batch = %+v, want an empty one", b)
	}
	wait := c.Wait()
	r.applyOne(cmdPutConfig("", "rejected"))
	select {
	case <-wait:
		t.Error("a rejected command woke the cursor")
	default:
	}
	r.applyEntry(r.stamp(cmdPutConfig("b", "2")), r.stamp(cmdPutConfig("c", "3")))
	r.mustApply(cmdPutConfig("a", "4"))
	<-wait
	if !isReady(c) {
		t.Error("cursor is not ready")
	}
	b := c.Next()
	want := []string{"3 put config/b", "4 put config/c", "5 put config/a"}
	if diff := cmp.Diff(want, formatEvents(b.Events)); diff != "" {
		t.Error(diff)
	}
	if b.Root.Revision() != 5 || b.Resync {
		t.Errorf("batch is at revision %d, resync %v", b.Root.Revision(), b.Resync)
	}
	if old := b.Events[2].Old.(*commandv1.ConfigRow); string(old.GetValue()) != "1" {
		t.Errorf("old row is %v", compact(old))
	}
}

func TestWatchResumesAnywhereInTheRing(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	for i := range 5 {
		r.applyEntry(r.stamp(cmdPutConfig(fmt.Sprint(i), "x")), r.stamp(cmdPutConfig(fmt.Sprint(i), "y")))
	}
	all := []string{}
	for i := range 5 {
		all = append(all, fmt.Sprintf("%d put config/%d", 2*i+1, i), fmt.Sprintf("%d put config/%d", 2*i+2, i))
	}
	for after := range uint64(11) {
		c := r.m.Watch(after)
		if isReady(c) != (after < 10) {
			t.Errorf("Watch(%d): ready = %v", after, isReady(c))
		}
		b := c.Next()
		if diff := cmp.Diff(all[after:], formatEvents(b.Events)); diff != "" || b.Resync || b.Full {
			t.Errorf("after %d (resync %v, full %v):\n%s", after, b.Resync, b.Full, diff)
		}
	}
}

func TestWatchFutureRevision(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	c := r.m.Watch(2)
	for i := range 3 {
		r.mustApply(cmdPutConfig(fmt.Sprint(i), "x"))
	}
	if diff := cmp.Diff([]string{"3 put config/2"}, formatEvents(c.Next().Events)); diff != "" {
		t.Error(diff)
	}
	// The single-entry fast path must filter too.
	c = r.m.Watch(4)
	r.mustApply(cmdPutConfig("4", "x"))
	if got := formatEvents(c.Next().Events); len(got) != 0 {
		t.Errorf("events = %v, want none", got)
	}
}

func TestSlowWatcherReceivesDiff(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{RingSize: 4})
	r.mustApply(cmdPutConfig("gone", "x"))
	r.mustApply(cmdPutConfig("stays", "x"))
	slow, slower := r.m.WatchFrom(r.m.Root()), r.m.Watch(1)
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_DeleteConfig{
		DeleteConfig: &commandv1.DeleteConfig{Key: "gone"},
	}})
	for i := range 9 {
		r.mustApply(cmdPutConfig("busy", fmt.Sprint(i)))
	}
	b := slow.Next()
	want := []string{"12 put config/busy", "12 delete config/gone"}
	if diff := cmp.Diff(want, formatEvents(b.Events)); diff != "" || !b.Resync || b.Full {
		t.Errorf("resync %v, full %v:\n%s", b.Resync, b.Full, diff)
	}
	// Events captured when the watch started precede the diff.
	b = slower.Next()
	want = append([]string{"2 put config/stays"}, want...)
	if diff := cmp.Diff(want, formatEvents(b.Events)); diff != "" || !b.Resync || b.Full {
		t.Errorf("resync %v, full %v:\n%s", b.Resync, b.Full, diff)
	}
	r.mustApply(cmdPutConfig("busy", "again"))
	if b = slow.Next(); b.Resync || len(b.Events) != 1 {
		t.Errorf("after the resync: %+v", b)
	}
}

func TestWatchDroppedRevisionIsFull(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{RingSize: 2})
	old := r.m.Root()
	for i := range 4 {
		r.mustApply(cmdPutConfig(fmt.Sprint(i), "x"))
	}
	c := r.m.Watch(1)
	if !isReady(c) {
		t.Error("cursor is not ready")
	}
	b := c.Next()
	want := []string{"1 put config/0", "2 put config/1", "3 put config/2", "4 put config/3"}
	if diff := cmp.Diff(want, formatEvents(b.Events)); diff != "" || !b.Resync || !b.Full {
		t.Errorf("resync %v, full %v:\n%s", b.Resync, b.Full, diff)
	}
	// A reader that holds the old root gets a diff instead.
	c = r.m.WatchFrom(old)
	if !isReady(c) {
		t.Error("cursor is not ready")
	}
	if b = c.Next(); len(b.Events) != 4 || !b.Resync || b.Full {
		t.Errorf("resync %v, full %v: %v", b.Resync, b.Full, formatEvents(b.Events))
	}
}

func TestRingIsBoundedInBytes(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	slow := r.m.WatchFrom(r.m.Root())
	const size = 60 << 10
	for i := range 2 * maxRingBytes / size {
		prompt := r.m.WatchFrom(r.m.Root())
		r.mustApply(cmdPutConfig("a", fmt.Sprint(i, strings.Repeat("x", size))))
		if prompt.Next().Resync {
			t.Fatal("a reader that keeps up missed an event")
		}
	}
	if b := slow.Next(); !b.Resync || len(b.Events) != 1 {
		t.Errorf("the ring kept %d versions of a large row", len(b.Events))
	}
}

func TestEntryLargerThanTheRing(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{RingSize: 2})
	c := r.m.WatchFrom(r.m.Root())
	r.applyEntry(r.stamp(cmdPutConfig("a", "1")), r.stamp(cmdPutConfig("b", "1")), r.stamp(cmdPutConfig("c", "1")))
	if b := c.Next(); len(b.Events) != 3 || !b.Resync {
		t.Errorf("resync %v: %v", b.Resync, formatEvents(b.Events))
	}
}

func TestRestoreEmitsDiff(t *testing.T) {
	t.Parallel()
	source := newFixture(t, Options{})
	source.mustApply(cmdPutConfig("same", "x"))
	common := snapshotOf(t, source.m)
	source.mustApply(cmdPutConfig("theirs", "x"))
	source.mustApply(&commandv1.Command{Op: &commandv1.Command_InitCluster{InitCluster: &commandv1.InitCluster{
		ClusterId: "c1", DedupeKey: secretHash("key"),
	}}})
	later := snapshotOf(t, source.m)

	r := restoreFixture(t, common)
	r.mustApply(cmdPutConfig("ours", "x"))
	root := r.m.Root()
	c, behind, ahead := r.m.WatchFrom(root), r.m.Watch(0), r.m.Watch(99)
	if err := r.m.Restore(strings.NewReader(later)); err != nil {
		t.Fatal(err)
	}
	if !isReady(c) {
		t.Error("cursor is not ready")
	}
	b := c.Next()
	want := []string{"3 delete config/ours", "2 put config/theirs", "3 put meta/meta"}
	if diff := cmp.Diff(want, formatEvents(b.Events)); diff != "" || !b.Resync || b.Full {
		t.Errorf("resync %v, full %v:\n%s", b.Resync, b.Full, diff)
	}
	if b.Root != r.m.Root() {
		t.Error("batch root is not the current root")
	}
	if b = behind.Next(); !b.Full || len(b.Events) != 3 {
		t.Errorf("behind: full %v %v", b.Full, formatEvents(b.Events))
	}
	// A cursor created from a root that predates the restore.
	b = r.m.WatchFrom(root).Next()
	if diff := cmp.Diff(want, formatEvents(b.Events)); diff != "" {
		t.Error(diff)
	}
	// A cursor that was waiting for a future revision.
	if b = ahead.Next(); !b.Full || len(b.Events) != 3 {
		t.Errorf("ahead: full %v %v", b.Full, formatEvents(b.Events))
	}
	r.index = r.m.Root().Position().Index
	r.mustApply(cmdPutConfig("next", "x"))
	for _, c := range []*Cursor{c, behind, ahead} {
		if diff := cmp.Diff([]string{"4 put config/next"}, formatEvents(c.Next().Events)); diff != "" {
			t.Error(diff)
		}
	}
}

// A reader that resumes on a lagging replica knows rows that the replica never had.
// If a restore then skips the reader's revision, only a full batch conveys their
// deletion.
func TestRestoreSkipsWatchedRevision(t *testing.T) {
	t.Parallel()
	source := newFixture(t, Options{})
	source.mustApply(cmdPutConfig("stays", "x"))
	behind := snapshotOf(t, source.m)
	source.mustApply(cmdPutConfig("goes", "x"))
	known := source.m.Root().Revision()
	source.mustApply(&commandv1.Command{Op: &commandv1.Command_DeleteConfig{DeleteConfig: &commandv1.DeleteConfig{Key: "goes"}}})
	later := snapshotOf(t, source.m)

	r := restoreFixture(t, behind)
	c := r.m.Watch(known)
	if err := r.m.Restore(strings.NewReader(later)); err != nil {
		t.Fatal(err)
	}
	b := c.Next()
	if diff := cmp.Diff([]string{"1 put config/stays"}, formatEvents(b.Events)); diff != "" || !b.Full {
		t.Errorf("full %v:\n%s", b.Full, diff)
	}
}

func TestDiffWithEmptyState(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	populate(r)
	if d := Diff(nil, nil); len(d) != 0 {
		t.Errorf("Diff(nil, nil) = %v, want no events", formatEvents(d))
	}
	if d := Diff(r.m.Root(), r.m.Root()); len(d) != 0 {
		t.Errorf("a state differs from itself: %v", formatEvents(d))
	}
	forward, back := Diff(nil, r.m.Root()), Diff(r.m.Root(), nil)
	if len(forward) == 0 || len(forward) != len(back) {
		t.Errorf("%d events forward, %d backward", len(forward), len(back))
	}
	for i, e := range back {
		if e.Table != TableMeta && (e.Op != Delete || e.Old != forward[i].New || e.New != nil) {
			t.Errorf("%v %v %s", e.Op, e.Table, e.Key)
		}
	}
}

// A follower reconstructs the state from events. It ignores the meta row, which
// changes without events.
type follower struct {
	cursor *Cursor
	rows   map[string]string
}

func (f *follower) catchUp() *Root {
	b := f.cursor.Next()
	if b.Full {
		clear(f.rows)
	}
	for _, e := range b.Events {
		key := e.Table.String() + "/" + e.Key
		switch {
		case e.Table == TableMeta:
		case e.Op == Delete:
			delete(f.rows, key)
		default:
			f.rows[key] = compact(e.New)
		}
	}
	return b.Root
}

// contents returns the rows that a follower of root should have.
func contents(root *Root) map[string]string {
	out := map[string]string{}
	for _, e := range Diff(nil, root) {
		if e.Table != TableMeta {
			out[e.Table.String()+"/"+e.Key] = compact(e.New)
		}
	}
	return out
}

// TestConcurrentFollowers checks that readers of different speeds always match the
// root of their latest batch.
func TestConcurrentFollowers(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{RingSize: 8})
	const entries = 400
	stop := make(chan struct{})
	var wg sync.WaitGroup
	for pace := range 3 {
		wg.Add(1)
		go func() {
			defer wg.Done()
			f := &follower{cursor: r.m.Watch(0), rows: map[string]string{}}
			last := uint64(0)
			for n := 0; ; n++ {
				select {
				case <-f.cursor.Wait():
				case <-stop:
					root := f.catchUp()
					if diff := cmp.Diff(contents(root), f.rows); diff != "" {
						t.Errorf("follower differs at the end:\n%s", diff)
					}
					return
				}
				if n%(pace+1) != 0 {
					continue
				}
				root := f.catchUp()
				if root.Revision() < last {
					t.Errorf("revision %d after %d", root.Revision(), last)
				}
				last = root.Revision()
				if diff := cmp.Diff(contents(root), f.rows); diff != "" {
					t.Errorf("follower differs at revision %d:\n%s", last, diff)
				}
			}
		}()
	}
	for i := range entries {
		key := fmt.Sprint(i % 7)
		var c *commandv1.Command
		if i%3 == 0 {
			c = &commandv1.Command{Op: &commandv1.Command_DeleteConfig{
				DeleteConfig: &commandv1.DeleteConfig{Key: key},
			}}
		} else {
			c = cmdPutConfig(key, fmt.Sprint(i))
		}
		r.applyEntry(r.stamp(c), r.stamp(cmdPutConfig("n", fmt.Sprint(i))))
	}
	close(stop)
	wg.Wait()
}

func TestIteratorsStopEarly(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	populate(r)
	r.mustApply(cmdArriveClient("bob"))
	r.mustApply(cmdArriveAgent(agentInfo("web", "w2")))
	root := r.m.Root()
	for row := range root.Sessions {
		if row.GetId() != "agent:w1" {
			t.Errorf("first session is %s", row.GetId())
		}
		break
	}
	for row := range root.AgentsOf("default", "web") {
		if row.GetId() != "agent:w1" {
			t.Errorf("first agent is %s", row.GetId())
		}
		break
	}
	ids := slices.Collect(maps.Keys(contents(root)))
	if len(ids) < 10 {
		t.Errorf("rows = %v, want at least 10", ids)
	}
}

// The names in this test contain the separators used in index keys.
func TestIndexKeysAreUnambiguous(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	for i, names := range [][2]string{{"a", "b"}, {"a1:b", ""}, {"", "a1:b"}, {"1:a", "1:b"}, {"a\x00", "b"}} {
		info := agentInfo(names[1]+"x", fmt.Sprint(i))
		info.Namespace = names[0] + "x"
		r.mustApply(cmdArriveAgent(info))
	}
	if n := len(slices.Collect(r.m.Root().AgentsOf("ax", "bx"))); n != 1 {
		t.Errorf("got %d agents, want 1", n)
	}
}

func TestSparseCursorSleepsThroughClientArrivals(t *testing.T) {
	t.Parallel()
	r := newLimitFixture(t, &commandv1.Limits{})
	c := r.m.WatchSparseFrom(r.m.Root())
	r.wantOK(r.arrive(ci, "a"))
	r.leave("a")
	select {
	case <-c.Wait():
		t.Fatalf("a client woke the cursor with %v", c.Next().Events)
	default:
	}

	r.mustApply(cmdArriveAgent(agentInfo("api", "u2")))
	<-c.Wait()
	b := c.Next()
	if _, ok := b.Root.Session("a"); !ok || b.Resync || len(b.Events) == 0 {
		t.Errorf("batch = %+v, want the agent's events and a state with the client", b)
	}
}
