//go:build linux

package module

import (
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/output/render"
	"trivet/node/module/instance"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
	modulev1 "trivet/proto/trivet/module/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/rowtest"
	"trivet/test/kit/wait"
)

// wantOutput runs sql or a module command as the operator. It compares the output with
// whitespace collapsed, and expects no messages unless stderr lists some.
func wantOutput(fx *clitest.Fixture, args []string, code int, out string, stderr ...string) {
	fx.T.Helper()
	if args[0] != "sql" {
		args = append([]string{"module"}, args...)
	}
	gotOut, gotErr, gotCode := fx.Run(append(args, "--context", "shop-operator")...)
	missing := slices.ContainsFunc(stderr, func(want string) bool { return !strings.Contains(gotErr, want) })
	if gotCode != code || strings.Join(strings.Fields(gotOut), " ") != out || missing || (len(stderr) == 0 && gotErr != "") {
		fx.T.Errorf("%q: exit %d\n%s%swant exit %d, %q and %q", args, gotCode, gotOut, gotErr, code, out, stderr)
	}
}

func TestModuleWatchFollowsAllNodes(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand, NewSQLCommand)
	const schema = "namespace:text workload:text pid:uint "
	a, b := rowtest.AddNode(t, fx.Manager, "a"), rowtest.AddNode(t, fx.Manager, "b")
	onA, onB := a.Start("exits", schema+"code:int"), b.Start("exits", schema+"signal:int") // different versions
	onA.Report(instance.Counters{}, "first warning")
	onB.Report(instance.Counters{}, "second warning")
	run := fx.Start(strings.Fields("module watch exits --context shop-operator -n shop -w web --filter pid>10 --columns pid,code,signal")...)
	wantLine := func(want string) {
		t.Helper()
		var got string
		for ok := true; ok && (got == "" || strings.HasPrefix(got, "NODE")); {
			got, ok = run.Out.Next(wait.Timeout)
		}
		if strings.Join(strings.Fields(got), " ") != want {
			t.Fatalf("line = %q, want %q; stderr: %s", got, want, run.Err)
		}
	}
	waitStderr := func(want string) {
		t.Helper()
		wait.Until(t, "stderr contains "+want, func() bool { return strings.Contains(run.Err.String(), want) })
	}
	waitStderr("node a: first warning")
	waitStderr("node b: second warning")
	onA.Add(1, "shop", "web", 10, 0)
	onA.Add(1, "other", "web", 11, 0)
	onA.Add(1, "shop", nil, 11, 0)
	onA.Add(1, "shop", "web", 11, 1)
	wantLine("a 11 1")
	onB.Add(1, "shop", "web", 12, 2)
	wantLine("b 12 2")

	b.Stop()
	waitStderr("node b disconnected")
	onA.Add(1, "shop", "web", 14, 4)
	wantLine("a 14 4")
	onB = rowtest.AddNode(t, fx.Manager, "b").Start("exits", schema)
	waitStderr("node b connected")
	onB.Add(1, "shop", "web", 15)
	wantLine("b 15")
	run.Interrupt()
	if code := run.Wait(); code != render.ExitInterrupt {
		t.Errorf("exit %d: %s", code, run.Err)
	}
}

func TestModuleWatchRejectsUnknownNames(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand, NewSQLCommand)
	rowtest.AddNode(t, fx.Manager, "a").Start("exits", "pid:uint")
	wantOutput(fx, strings.Fields("watch typo"), render.ExitNotFound, "", `"typo" not found`) // according to the nodes
	fx.Manager.Change(func() { fx.Manager.Modules = []*modulev1.Module{{Name: "exits"}, {Name: "stopped"}} })
	wantOutput(fx, strings.Fields("watch typo"), render.ExitNotFound, "", `"typo" not found`)
	wantOutput(fx, strings.Fields("watch exits --filter pdi=1"), render.ExitUsage, "", "time, pid")
	wantOutput(fx, strings.Fields("watch stopped --for 200ms"), render.ExitUnavailable, "", "was not running")
}

func TestSQLMergesNodes(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand, NewSQLCommand)
	old := time.Now().Add(-time.Hour)
	var node *rowtest.Node
	for _, name := range []string{"a", "b"} {
		node = rowtest.AddNode(t, fx.Manager, name)
		m := node.Start("exits", "namespace:text workload:text")
		m.Add(old, nil, nil)
		m.Add(time.Now(), "shop", "web")
		m.Add(time.Now(), "shop", "db")
	}
	node.Store.RecordGap("exits", store.Gap{Cause: store.CauseKernel, From: old, To: old, Rows: 7})
	fx.Manager.Change(func() { fx.Manager.Nodes = append(fx.Manager.Nodes, &operatorv1.Node{Name: "no-modules"}) })
	count := func(flags string) []string {
		return append([]string{"sql", "SELECT count(*) n FROM exits"}, strings.Fields(flags)...)
	}
	wantOutput(fx, count(""), 0, "N 6", "Warning: rows may be missing from ", "on node b: "+string(store.CauseKernel))
	wantOutput(fx, count("--since 30m"), 0, "N 4")
	wantOutput(fx, count("--since 30m --node a -o jsonl"), 0, `{"n":2}`)
	wantOutput(fx, count("-n shop --node a"), 0, "N 2")
	wantOutput(fx, count("-w web --since 30m"), 0, "N 2")
	wantOutput(fx, count("-w deploy/web --since 30m"), 0, "N 2")
	wantOutput(fx, count("-w shop/web"), render.ExitUsage, "", "may be a namespace")
	wantOutput(fx, count("-w svc/web"), render.ExitUsage, "", "not Services")
	watch := func(flags string) []string {
		return strings.Fields("watch exits --node a --columns workload -o jsonl " + flags)
	}
	wantOutput(fx, watch("--since 30m"), 0, `{"node":"a","workload":"web"} {"node":"a","workload":"db"}`)
	wantOutput(fx, watch("--since 30m --count 1"), 0, `{"node":"a","workload":"web"}`)
	wantOutput(fx, watch("--since 2h --for 90m"), 0, `{"node":"a","workload":null}`)
	wantOutput(fx, count("--filter pdi=1"), render.ExitUsage, "", "unknown column")
	wantOutput(fx, count("--node none"), render.ExitNotFound, "", `node "none" not found`)
	wantOutput(fx, []string{"sql", "SELECT 1 n, 2 n", "-o", "jsonl"}, 0, `{"n":1,"n_2":2}`)
}

func TestOnlyAffectedAnswersWarn(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand, NewSQLCommand)
	old := time.Now().Add(-8 * time.Minute)
	for _, name := range []string{"a", "b"} {
		node := rowtest.AddNode(t, fx.Manager, name, failingSink{})
		m := node.Start("exits", "namespace:text workload:text")
		m.Add(time.Now(), "shop", "web")
		m.Add(time.Now(), "shop", "db")
		m.ReportPast("the node has sampled")
		for _, cause := range []store.Cause{store.CauseKernel, store.CauseSampled} {
			node.Store.RecordGap("exits", store.Gap{Cause: cause, From: old, To: old, Scoped: true, Namespace: "shop", Workload: "db"})
			node.Store.RecordGap("exits", store.Gap{Cause: cause, From: old, To: time.Now(), Scoped: true})
		}
	}
	count := func(flags string) []string {
		return append([]string{"sql", "SELECT count(*) n FROM exits", "--context", "shop-operator"}, strings.Fields(flags)...)
	}
	wantOutput(fx, count("-n shop -w web"), 0, "N 2")
	wantOutput(fx, count("-n shop --since 5m"), 0, "N 4")
	_, got, _ := fx.Run(count("-n shop")...)
	if strings.Count(got, "\n") != 1 || !strings.HasPrefix(got, "Warning: rows of shop/db may be missing from ") ||
		!strings.Contains(got, "on node a, node b: ") {
		t.Errorf("got %q, want one line about shop/db", got)
	}
}

func TestSQLAsPeopleSaveIt(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewSQLCommand)
	rowtest.AddNode(t, fx.Manager, "a").Start("exits", "namespace:text workload:text").Add(time.Now(), "shop", "ended")
	const query = "-- how many\r\nSELECT count(*) n FROM exits;\r\n"
	file := filepath.Join(t.TempDir(), "count.sql")
	if err := os.WriteFile(file, []byte("\ufeff"+query), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, arg := range []string{query, "--=====\n" + query, "@" + file} {
		wantOutput(fx, []string{"sql", arg, "--since=1d", "--filter=workload!=a b"}, 0, "N 1")
	}
	var out strings.Builder
	a := fx.NewApp(&out, &out)
	a.In = strings.NewReader(query)
	code := a.Run(t.Context(), []string{"sql", "-", "--context", "shop-operator"}, NewSQLCommand)
	if code != 0 || strings.Join(strings.Fields(out.String()), " ") != "N 1" {
		t.Errorf("a query on standard input: exit %d, %s", code, &out)
	}
}

func TestMisspelledWorkloadWarns(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand, NewSQLCommand)
	rowtest.AddNode(t, fx.Manager, "a").Start("exits", "namespace:text workload:text").Add(time.Now(), "shop", "ended")
	fx.Manager.Change(func() { fx.Manager.Workloads = []*operatorv1.Workload{{Namespace: "shop", Name: "idle"}} })
	count := func(flags ...string) []string {
		return append([]string{"sql", "SELECT count(*) n FROM exits"}, flags...)
	}
	wantOutput(fx, count("-n", "shpo"), 0, "N 0", `no workload in namespace "shpo"`)
	wantOutput(fx, count("-n", "shop", "-w", "idel"), 0, "N 0", `no workload "idel" in namespace "shop"`)
	wantOutput(fx, count("-w", "idle"), 0, "N 0")
	wantOutput(fx, count("-w", "ended"), 0, "N 1")

	run := fx.Start(strings.Fields("module watch exits --context shop-operator -w idel")...)
	wait.Until(t, "watch warns", func() bool { return strings.Contains(run.Err.String(), `no workload "idel"`) })
	run.Interrupt()
	run.Wait()
}

// failingSink reports an error for the module "exits".
type failingSink struct{}

func (failingSink) Name() string                { return "postgres" }
func (failingSink) Open(sink.Schema) sink.Table { return nil }
func (failingSink) Status() map[string]sink.Status {
	return map[string]sink.Status{"exits": {Pending: 3, Lag: time.Minute, Err: errors.New("connection refused")}}
}

func TestModuleStatus(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand, NewSQLCommand)
	node := rowtest.AddNode(t, fx.Manager, "a", failingSink{})
	for _, name := range []string{"exits", "opens"} {
		node.Start(name, "").Report(instance.Counters{Produced: 5, Processed: 3, Filtered: 2, LossUnknown: name == "opens"}, "program skipped")
		instances := []*modulev1.Instance{{Node: "a", State: modulev1.InstanceState_INSTANCE_STATE_RUNNING}}
		fx.Manager.Change(func() {
			fx.Manager.Modules = append(fx.Manager.Modules, &modulev1.Module{Name: name, Instances: instances})
		})
	}
	const start = "NODE STATE LAG EVENTS PROCESSED FILTERED DROPPED FAILED ROWS ROWS WRITTEN ROWS DROPPED SINKS MESSAGE a running 0s 5 3 2 "
	wantOutput(fx, []string{"status", "opens"}, 0, start+"unknown 0 0 0 0 sqlite ok -", "opens on node a: program skipped")
	wantOutput(fx, []string{"status", "exits"}, render.ExitFailure,
		start+"0 0 0 0 0 sqlite ok, postgres failing (3 pending for 60s) -", "postgres sink: connection refused")

	m := node.Start("opens", "")
	m.FallBehind(time.Minute)
	m.ReportPast("the node has sampled")
	out, notes, _ := fx.Run("module", "status", "opens", "--context", "shop-operator")
	if !regexp.MustCompile(`running +([6-9]\d|\d{3})s `).MatchString(out) || !strings.Contains(notes, "has sampled") {
		t.Errorf("got\n%s%swant a lag of a minute and the past warning", out, notes)
	}
}

func TestSQLTellsOfTricorderAgents(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand, NewSQLCommand)
	agent := []*modulev1.Instance{{Node: "upstream", Table: "tricorder_1"}}
	fx.Manager.Change(func() {
		fx.Manager.Modules = []*modulev1.Module{{Name: "exits", Instances: agent}, {Name: "calls", Instances: agent}}
	})
	count := func(table string) []string { return []string{"sql", "SELECT count(*) AS n FROM " + table} }
	wantOutput(fx, count("exits"), render.ExitNotFound, "", "whose rows trivet can read", "Tricorder agents write only to PostgreSQL")
	rowtest.AddNode(t, fx.Manager, "a").Start("exits", "pid:uint").Add(time.Now(), 1)
	wantOutput(fx, count("exits"), 0, "N 1", "Tricorder agents (upstream) are left out", "tricorder_1")
	wantOutput(fx, append(count("exits"), "--node", "a"), 0, "N 1")
	wantOutput(fx, count("calls"), render.ExitNotFound, "", "no stored rows", "module status calls")
}
