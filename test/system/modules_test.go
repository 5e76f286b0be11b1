//go:build e2e

package system

import (
	"bytes"
	"errors"
	"os"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"trivet/internal/config"
	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modbundle"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// TestModulesRunOnNodes deploys a module, upgrades the node and undeploys the
// module, checking the kernel's eBPF programs at each step.
func TestModulesRunOnNodes(t *testing.T) {
	if os.Getuid() != 0 {
		t.Skip("loading BPF programs needs root")
	}
	c := harness.StartServers(t)
	c.Modules = true
	c.StartAppAndNode(t)
	list := func(want string) {
		t.Helper()
		wait.For(t, waitTimeout, "module list contains "+want, func() error {
			r := c.Trivet(t, harness.OperatorContext, "module", "list", "-o", "json")
			if !strings.Contains(strings.Join(strings.Fields(r.Out), ""), want) {
				return errors.New(r.Out + r.Err)
			}
			return nil
		})
	}
	ok := func(args ...string) {
		t.Helper()
		if r := c.Trivet(t, harness.OperatorContext, args...); r.Code != 0 {
			t.Fatalf("%v: exit %d, %s", args, r.Code, r.Err)
		}
	}
	ok("module", "deploy", "exec-snoop")
	list(`"node":"` + harness.NodeName + `","state":"running"`)
	if n := countBPFPrograms(t, "on_exec"); n != 1 {
		t.Errorf("got %d loaded programs, want 1", n)
	}

	upgradeNode(t, c)
	wait.For(t, waitTimeout, "the upgraded node runs the module", func() error {
		if n := countBPFPrograms(t, "on_exec"); n != 1 {
			return errors.New("condition not met")
		}
		return nil
	})
	list(`"state":"running"`)

	// A module that cannot be attached fails without affecting the node.
	bad := newTestModule(t, "lunch", "1.0.0")
	bad.bundle.Source = bytes.ReplaceAll(bad.bundle.Source, []byte("sched_process_exec"), []byte("sched_process_lunch"))
	if r := c.Trivet(t, harness.OperatorContext, "module", "deploy", bad.writeBundle(t)); r.Code == 0 || !strings.Contains(r.Err, "sched_process_lunch") {
		t.Errorf("deploy of a broken module: exit %d, stderr %q; want a failure that names the tracepoint", r.Code, r.Err)
	}
	ok("module", "delete", "lunch")

	ok("module", "delete", "exec-snoop")
	list(`"name":"exec-snoop","state":"undeployed"`)
	wait.For(t, waitTimeout, "the eBPF program is unloaded", func() error {
		if n := countBPFPrograms(t, "on_exec"); n != 0 {
			return errors.New("still loaded")
		}
		return nil
	})
	t.Run("restart", func(t *testing.T) { testRestartKeepsParameters(t, c) })
	t.Run("tables", func(t *testing.T) { testTables(t, c) })
	t.Run("aggregates", func(t *testing.T) { testAggregates(t, c) })
	c.WantSameState(t)
}

func testRestartKeepsParameters(t *testing.T, c *harness.Cluster) {
	deploy := func(flags ...string) string {
		defer c.MustRun(t, "module", "delete", "exec-snoop")
		c.MustRun(t, append([]string{"module", "deploy", "exec-snoop"}, flags...)...)
		return regexp.MustCompile(`"digest": *"[^"]+"`).FindString(c.MustRun(t, "module", "list", "-o", "json").Out)
	}
	if plain, set, again := deploy(), deploy("--param", "max_arguments=0"), deploy(); plain == set || again != set {
		t.Errorf("the module has %s, with a parameter %s, and after a restart %s", plain, set, again)
	}
	defer c.MustRun(t, "module", "delete", "exec-snoop")
	for _, step := range []struct{ flag, kept string }{
		{"--param=uid=7", "--param max_arguments=0"},
		{"--on=zone=a", "--param max_arguments=0 --param uid=7"},
		{"--bake=0", "--param max_arguments=0 --param uid=7 --on zone=a"},
		{"--param=uid=8", "--param max_arguments=0 --on zone=a"},
		{"--on=", "--param max_arguments=0 --param uid=8"},
		{"--bake=0", "--param max_arguments=0 --param uid=8"},
	} {
		r := c.MustRun(t, "module", "deploy", "exec-snoop", step.flag)
		if !strings.Contains(strings.ReplaceAll(r.Err, "'", ""), "exec-snoop keeps "+step.kept+"\n") {
			t.Errorf("deploy %s printed %s, want it to keep %s", step.flag, r.Err, step.kept)
		}
	}
}

// testTables deploys a module that has a table of events, a polled one, and none of its own name.
func testTables(t *testing.T, c *harness.Cluster) {
	m := newTestModule(t, "two-tables", "1.0.0")
	manifest, err := config.Parse[modbundle.Manifest](modbundle.ManifestFile, m.bundle.Source)
	if err != nil {
		t.Fatal(err)
	}
	counts := modbundle.Output{
		Poll:    &modbundle.Poll{Map: bpfobject.CountsMap},
		Columns: []modbundle.Column{{Name: "produced", Type: "u64", Aggregate: modbundle.Counter}},
	}
	manifest.Tables = []modbundle.Table{{Name: "calls", Output: manifest.Output}, {Name: "counts", Output: counts}}
	manifest.Output, manifest.Sample = modbundle.Output{}, false
	m.bundle.Source, err = manifest.Encode()
	if err != nil {
		t.Fatal(err)
	}
	m.deploy(t, c)
	calls := &testModule{name: "two-tables_calls", program: m.program}
	calls.wantRunning(t, c)
	const both = "SELECT (SELECT count(*) FROM two_tables_calls) > 0 AS calls, (SELECT count(*) FROM two_tables_counts) > 0 AS counts"
	stored := func() string {
		return strings.Join(strings.Fields(c.MustRun(t, "sql", both, "-o", "jsonl").Out), "")
	}
	wait.Until(t, "both tables have rows", func() bool { return stored() == `{"calls":true,"counts":true}` })
	if r := c.Trivet(t, harness.OperatorContext, "module", "watch", m.name, "--for", "1s"); r.Code == 0 ||
		!strings.Contains(r.Err, "two-tables_calls, two-tables_counts") {
		t.Errorf("watch of the module: exit %d, stderr %q; want a list of its tables", r.Code, r.Err)
	}
	m.undeploy(t, c)
}

// TestModulesSurviveHungServer suspends each server in turn. Its connections stay
// open, so the modules process must detect the hang itself.
func TestModulesSurviveHungServer(t *testing.T) {
	needs.Proof(t)
	if os.Getuid() != 0 {
		t.Skip("loading BPF programs needs root")
	}
	c := harness.StartServers(t)
	c.Modules = true
	c.StartAppAndNode(t)
	run := func(t *testing.T, args ...string) {
		t.Helper()
		wait.For(t, waitTimeout, strings.Join(args, " "), func() error {
			if r := c.Trivet(t, harness.OperatorContext, args...); r.Code != 0 {
				return errors.New(r.Out + r.Err)
			}
			return nil
		})
	}
	wantPrograms := func(t *testing.T, want int) {
		t.Helper()
		wait.Until(t, "the node applies the change", func() bool { return countBPFPrograms(t, "on_state") == want })
	}
	run(t, "module", "deploy", "tcp-connect")
	wantPrograms(t, 1)
	for _, server := range c.Dev.Servers {
		t.Run(server.Name, func(t *testing.T) {
			if err := server.Signal(syscall.SIGSTOP); err != nil {
				t.Fatal(err)
			}
			defer func() { _ = server.Signal(syscall.SIGCONT) }()
			run(t, "module", "delete", "tcp-connect")
			wantPrograms(t, 0)
			run(t, "module", "deploy", "tcp-connect")
			wantPrograms(t, 1)
			run(t, "sql", `SELECT count(*) FROM "tcp-connect"`)
		})
		c.WantSameState(t)
	}
}
