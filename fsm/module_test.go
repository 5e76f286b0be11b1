package fsm

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
)

var (
	genModule      = rapid.SampledFrom([]string{"snoop", "snoop", "snoop", "top", ""})
	genDigest      = rapid.SampledFrom([]string{"a", "b", "c", "a", "b", ""})
	genModuleNodes = rapid.SliceOfN(rapid.SampledFrom([]string{"n1", "n2", "n1", "n3"}), 0, 3)
)

func genModules(t *rapid.T, c *commandv1.Command) {
	module, digest := genModule.Draw(t, "module"), genDigest.Draw(t, "digest")
	c.Identity = rapid.SampledFrom([]string{"spiffe://c/operator/olga", "spiffe://c/operator/olga", "", "spiffe://c/client/bob"}).Draw(t, "identity")
	switch rapid.IntRange(0, 6).Draw(t, "module op") {
	case 0, 1, 2:
		c.Op = cmdPutBundle(module, digest).Op
	case 3, 4:
		c.Op = cmdStartRollout(module, digest).Op
	case 5:
		c.Op = cmdUndeploy(module).Op
	case 6:
		c.Op = cmdDeleteModule(module).Op
	}
}

func genQuestions(t *rapid.T, c *commandv1.Command) {
	c.Version = CommandVersion
	id, scope := genKey.Draw(t, "id"), &modulev1.Scope{Namespaces: rapid.SliceOfN(genNamespace, 0, 2).Draw(t, "namespaces")}
	duration := rapid.Int64Range(-1, 5).Draw(t, "duration") * 1e9
	switch rapid.IntRange(0, 2).Draw(t, "question op") {
	case 0:
		c.Op = &commandv1.Command_PutQuestion{PutQuestion: &commandv1.PutQuestion{
			Id: id, Module: genModule.Draw(t, "module"), Scope: scope, Nodes: genModuleNodes.Draw(t, "nodes"), Duration: duration,
		}}
	case 1:
		c.Op = &commandv1.Command_EndQuestion{EndQuestion: &commandv1.EndQuestion{Id: id}}
	case 2:
		c.Op = cmdStartRollout(genModule.Draw(t, "module"), genDigest.Draw(t, "digest")).Op
		c.GetStartRollout().Scope, c.GetStartRollout().Duration = scope, &duration
	}
}

func genInstances(t *rapid.T, c *commandv1.Command) {
	module, generation := genModule.Draw(t, "module"), genRevision.Draw(t, "generation")
	c.Identity = rapid.SampledFrom([]string{"", "", "", "spiffe://c/node/n1"}).Draw(t, "identity")
	switch rapid.IntRange(0, 3).Draw(t, "instance op") {
	case 3:
		c.Op = &commandv1.Command_SetNodePresence{SetNodePresence: &commandv1.SetNodePresence{
			Absent: genModuleNodes.Draw(t, "absent"), Present: genModuleNodes.Draw(t, "present"),
		}}
	case 0:
		c.Op = cmdAssign(module, generation, genDigest.Draw(t, "digest"), genModuleNodes.Draw(t, "nodes")...).Op
	case 1:
		c.Op = cmdReportInstance(module, "n1", generation, deployer.ModuleInstanceState(rapid.Int32Range(0, 4).Draw(t, "state"))).Op
	case 2:
		c.Op = cmdReset(&commandv1.InstanceRow{Module: module, Node: "n1", ModifyRevision: generation}).Op
	}
}

func genRollouts(t *rapid.T, c *commandv1.Command) {
	id := rapid.SampledFrom([]string{"alice", "bob", "carol", "u1"}).Draw(t, "rollout")
	switch rapid.IntRange(0, 5).Draw(t, "rollout op") {
	case 0, 1:
		c.Op = cmdStartRollout(genModule.Draw(t, "module"), genDigest.Draw(t, "digest"), 50, 100).Op
		c.GetStartRollout().Preflight = rapid.Bool().Draw(t, "check")
		c.GetStartRollout().Rollback = rapid.Bool().Draw(t, "rollback")
	case 5:
		c.Op = &commandv1.Command_ReportCounts{ReportCounts: &commandv1.ReportCounts{
			Module: genModule.Draw(t, "module"), Node: "n1", Generation: genRevision.Draw(t, "generation"), Round: genRevision.Draw(t, "round"),
		}}
	case 4:
		c.Op = &commandv1.Command_ReportPreflight{ReportPreflight: &commandv1.ReportPreflight{Rollout: id, Node: "n1"}}
	case 2:
		c.Op = &commandv1.Command_ControlRollout{ControlRollout: &commandv1.ControlRollout{
			Id: id, State: commandv1.RolloutState(rapid.Int32Range(0, 7).Draw(t, "state")),
		}}
	case 3:
		c.Op = cmdAdvance(&commandv1.RolloutRow{Id: id, ModifyRevision: genRevision.Draw(t, "seen")}, false).Op
		c.GetAdvanceRollout().Step = commandv1.AdvanceRollout_Step(rapid.Int32Range(0, 4).Draw(t, "step"))
	}
}

// A fleet simulates nodes behind a network that drops, duplicates and reorders
// messages.
type fleet struct {
	t   *rapid.T
	m   *Machine
	now int64
	// runs holds each node's running digest, and seen its latest generation.
	runs map[string]string
	seen map[string]uint64
	// Messages in flight.
	assignments []*commandv1.InstanceRow
	reports     []*commandv1.Command
}

func (f *fleet) apply(c *commandv1.Command) *commandv1.Result {
	f.now++
	c.Version, c.Time, c.StampedId = CommandVersion, f.now, fmt.Sprint("id-", f.now)
	res, err := f.m.Apply(Position{Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{c}})
	if err != nil {
		f.t.Fatal(err)
	}
	return res[0]
}

// boot restarts a node. It loses its state and undelivered assignments, but its
// reports may still arrive.
func (f *fleet) boot(node string) {
	delete(f.runs, node)
	delete(f.seen, node)
	f.assignments = slices.DeleteFunc(f.assignments, func(i *commandv1.InstanceRow) bool { return i.GetNode() == node })
	f.apply(&commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{
		Node: &commandv1.NodeRow{Name: node, BootId: fmt.Sprint(f.now), Modules: true},
	}}})
}

// assign records and sends all pending assignments.
func (f *fleet) assign() {
	root := f.m.Root()
	m, _ := root.Module("snoop")
	digest := m.GetDigest()
	if m.GetState() != deployed {
		digest = ""
	}
	f.apply(cmdAssign("snoop", m.GetGeneration(), digest, dueNodes(root, "snoop")...))
	rollout, _ := root.UnfinishedRollout("snoop")
	for node := range root.PendingNodes(rollout) {
		f.apply(cmdAssign("snoop", m.GetGeneration(), rollout.GetToDigest(), node))
	}
	for i := range f.m.Root().Instances {
		if i.GetState() == instanceInProgress {
			f.assignments = append(f.assignments, i)
		}
	}
}

// deliver makes a node process an assignment.
func (f *fleet) deliver(i *commandv1.InstanceRow, fails bool) {
	node := i.GetNode()
	if i.GetGeneration() < f.seen[node] {
		return
	}
	f.seen[node] = i.GetGeneration()
	state := instanceFailed
	if !fails {
		state = instanceSucceeded
		f.runs[node] = i.GetDigest()
		if i.GetDesiredState() == undeployed {
			delete(f.runs, node)
		}
	}
	f.reports = append(f.reports, cmdReportInstance("snoop", node, i.GetGeneration(), state))
}

// check verifies that the state agrees with the nodes.
func (f *fleet) check() {
	root := f.m.Root()
	if err := root.Verify(); err != nil {
		f.t.Fatal(err)
	}
	for node := range root.Nodes {
		i, assigned := root.Instance("snoop", node.GetName())
		runs := f.runs[node.GetName()]
		if !assigned && runs != "" {
			f.t.Fatalf("node %s runs %s but has no instance", node.GetName(), runs)
		}
		if i.GetState() == instanceSucceeded && assigned && runs != i.GetDigest() {
			f.t.Fatalf("node %s runs %q, but its instance is %v", node.GetName(), runs, compact(i))
		}
	}
}

// TestStaleReportsAreIgnored checks that an instance is SUCCEEDED only if its node
// runs that bundle, and that the nodes converge, despite an unreliable network,
// restarts and changes to the module.
func TestStaleReportsAreIgnored(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		f := &fleet{t: t, m: New(Options{}), now: epoch, runs: map[string]string{}, seen: map[string]uint64{}}
		nodes := []string{"n1", "n2", "n3"}
		for _, node := range nodes {
			f.boot(node)
		}
		for _, digest := range []string{"a", "b", "c"} {
			f.apply(cmdPutBundle("snoop", digest))
		}
		digest := rapid.SampledFrom([]string{"a", "b", "c"})
		pick := func(n int) int { return rapid.IntRange(0, n-1).Draw(t, "which") }
		for range rapid.IntRange(1, 60).Draw(t, "steps") {
			switch rapid.IntRange(0, 12).Draw(t, "step") {
			case 0:
				deploy(f.apply, cmdStartRollout("snoop", digest.Draw(t, "digest")))
			case 1:
				f.apply(cmdUndeploy("snoop"))
			case 2:
				f.apply(cmdDeleteModule("snoop"))
			case 3:
				f.apply(cmdStartRollout("snoop", digest.Draw(t, "digest"), 34, 100))
			case 4:
				if row, ok := f.m.Root().UnfinishedRollout("snoop"); ok {
					f.apply(cmdAdvance(row, rapid.Bool().Draw(t, "back")))
				}
			case 5:
				f.boot(nodes[pick(3)])
			case 6:
				for _, i := range slices.Collect(f.m.Root().Instances) {
					if i.GetState() == instanceFailed || rapid.Bool().Draw(t, "timed out") {
						f.apply(cmdReset(i))
					}
				}
			case 7, 8:
				f.assign()
			case 9, 10:
				if len(f.assignments) > 0 {
					f.deliver(f.assignments[pick(len(f.assignments))], rapid.IntRange(0, 3).Draw(t, "fails") == 0)
				}
			case 11, 12:
				if len(f.reports) > 0 {
					f.apply(f.reports[pick(len(f.reports))])
				}
			}
			f.check()
		}

		for {
			row, ok := f.m.Root().UnfinishedRollout("snoop")
			if !ok {
				break
			}
			f.apply(cmdAdvance(row, false))
		}
		for _, i := range slices.Collect(f.m.Root().Instances) {
			f.apply(cmdReset(i))
		}
		f.assignments = nil
		f.assign()
		for _, i := range f.assignments {
			f.deliver(i, false)
		}
		for _, report := range f.reports {
			f.apply(report)
		}
		f.check()
		want := ""
		if m, _ := f.m.Root().Module("snoop"); m.GetState() == deployed {
			want = m.GetDigest()
		}
		for _, node := range nodes {
			if f.runs[node] != want {
				t.Fatalf("node %s runs %q, want %q", node, f.runs[node], want)
			}
		}
	})
}

func TestRolloutHistoryIsBounded(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.mustApply(cmdPutBundle("snoop", "a"))
	r.mustApply(cmdPutBundle("snoop", "b"))
	var last *commandv1.RolloutRow
	for i := range 2 * maxRolloutHistory {
		row := r.mustApply(cmdStartRollout("snoop", []string{"a", "b"}[i%2])).GetRollout()
		last = r.mustApply(cmdAdvance(row, false)).GetRollout()
	}
	past := slices.Collect(r.m.Root().RolloutsOf("snoop"))
	if len(past) != maxRolloutHistory || past[len(past)-1] != last {
		t.Errorf("got %d rollouts ending in %v, want the newest maxRolloutHistory", len(past), compact(past[len(past)-1]))
	}
}

func TestModulesAndBundlesAreBounded(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	var entry []*commandv1.Command
	for i := range maxBundles {
		entry = append(entry, r.stamp(cmdPutBundle(fmt.Sprint("m", i), fmt.Sprint("bundle ", i))))
	}
	for i := range maxModules {
		entry = append(entry, r.stamp(cmdStartRollout(fmt.Sprint("m", i), fmt.Sprint("bundle ", i))))
	}
	for i, res := range r.applyEntry(entry...) {
		if res.GetCode() != commandv1.Code_CODE_OK {
			t.Fatalf("command %d: %v", i, compact(res))
		}
	}
	r.mustApply(cmdPutBundle("m", "another"))
	for name, want := range map[string]bool{
		"another": true, "bundle 0": true, fmt.Sprint("bundle ", maxModules): false, fmt.Sprint("bundle ", maxModules+1): true,
	} {
		if _, ok := r.m.Root().Bundle(digestOf(name)); ok != want {
			t.Errorf("%s: exists = %v", name, ok)
		}
	}
	c := cmdStartRollout(fmt.Sprint("m", maxModules+1), fmt.Sprint("bundle ", maxModules+1))
	if res := r.applyOne(c); res.GetCode() != commandv1.Code_CODE_RESOURCE_EXHAUSTED || !strings.Contains(res.GetMessage(), "modules reached") {
		t.Errorf("result = %v, want the limit on modules", compact(res))
	}
}

// After a restore, nodes may be running assignments that the state no longer has.
func TestRestoreResetsInstances(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	populate(r)
	before, _ := r.m.Root().Instance("snoop", "n1")
	r.mustApply(cmdReportInstance("snoop", "n1", before.GetGeneration(), instanceSucceeded))
	saved := r.m.Snapshot()
	r.mustApply(cmdUndeploy("snoop"))

	var out strings.Builder
	if _, err := mustRestore(t, saved, r.m.Root()).WriteTo(&out); err != nil {
		t.Fatal(err)
	}
	if err := r.m.Restore(strings.NewReader(out.String())); err != nil {
		t.Fatal(err)
	}
	root := r.m.Root()
	r.index = root.Position().Index
	if err := root.Verify(); err != nil {
		t.Fatal(err)
	}
	if due := dueNodes(root, "snoop"); !slices.Equal(due, []string{"n1"}) {
		t.Errorf("due nodes = %v, want [n1]", due)
	}
	if err := saved.Root().Verify(); err != nil {
		t.Errorf("the snapshot itself was changed: %v", err)
	}
	m, _ := root.Module("snoop")
	r.mustApply(cmdAssign("snoop", m.GetGeneration(), "a", "n1"))
	if now, _ := r.m.Root().Instance("snoop", "n1"); now.GetGeneration() <= before.GetGeneration() {
		t.Errorf("generation = %d, want more than %d", now.GetGeneration(), before.GetGeneration())
	}
}

func TestRolledBackVersionIsKeptForADay(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.mustApply(cmdPutBundle("m", "new"))
	pushed, _ := r.m.Root().Bundle(digestOf("new"))
	abort := r.stamp(cmdAdvance(r.mustApply(cmdStartRollout("m", "new")).GetRollout(), true))
	abort.Time = pushed.GetPushedAt() + 2*bundleRetention
	r.applyEntry(abort)
	for age, want := range map[int64]int{bundleRetention / 2: 0, bundleRetention: 1} {
		if got := r.m.Root().ExpiredBundles(abort.GetTime() + age); len(got) != want {
			t.Errorf("%d ns after the rollback, the expired bundles are %v, want %d", age, got, want)
		}
	}
}

func TestModuleThatWasOnlyPushedCanBeDeleted(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.mustApply(cmdPutBundle("m", "v1"))
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_DeleteModule{DeleteModule: &commandv1.DeleteModule{Name: "m"}}})
	if n := r.m.Root().Len(TableBundles); n != 0 {
		t.Errorf("%d bundles are left", n)
	}
}

func TestOnlyUsefulBundlesAreKept(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	push := func(module, name string) *commandv1.Result {
		c := cmdPutBundle(module, name)
		c.GetPutBundle().Size = MaxBundleBytes / 10
		return r.applyOne(c)
	}
	deploy := func(module, name string) {
		t.Helper()
		if res := push(module, name); res.GetCode() != commandv1.Code_CODE_OK {
			t.Fatalf("push %s: %v", name, compact(res))
		}
		r.mustApply(cmdAdvance(r.mustApply(cmdStartRollout(module, name)).GetRollout(), false))
	}
	wantBundles := func(when string, want int) {
		t.Helper()
		if got := r.m.Root().Len(TableBundles); got != want {
			t.Errorf("%s: %d bundles, want %d", when, got, want)
		}
	}
	for i := range 80 {
		deploy("daily", fmt.Sprint("version ", i))
	}
	wantBundles("after many deploys", 1+maxPreviousVersions)

	push("daily", "never deployed")
	for _, step := range []struct {
		age  int64
		kept int
	}{{bundleRetention / 2, 1}, {bundleRetention, 0}} {
		row, _ := r.m.Root().Bundle(digestOf("never deployed"))
		tick := r.stamp(&commandv1.Command{Op: &commandv1.Command_Tick{Tick: new(commandv1.Tick)}})
		tick.Time = row.GetPushedAt() + step.age
		r.applyEntry(tick)
		wantBundles("after a tick", 1+maxPreviousVersions+step.kept)
	}

	// Unused bundles make room, and those in use do not.
	for i := range 10 {
		push("other", fmt.Sprint("unused ", i))
	}
	for i := range 4 {
		deploy("other", fmt.Sprint("other ", i))
	}
	if res := push("other", "too many"); !strings.Contains(res.GetMessage(), "take 511 MiB, daily 307 MiB, other 204 MiB") {
		t.Errorf("result = %v, want a refusal that names the modules", compact(res))
	}
	wantBundles("after a refusal", 10)
}
