//go:build e2e

package deployer

import (
	"fmt"
	"strings"
	"testing"

	"trivet/cluster"
	"trivet/cluster/upstream/tricorder"
	"trivet/internal/rows/pgdb"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/test/kit/peersim"
	"trivet/test/kit/pgtest"
	"trivet/test/kit/wait"
)

func TestUpstreamAgentsStoreRows(t *testing.T) {
	pg := pgtest.Run(t)
	f := newFixture(t, 3, func(c *cluster.Config) {
		c.Tricorder.Database = &tricorder.Postgres{Settings: pgdb.Settings{URLFile: pg.URLFile}}
	})
	// All servers create the table at once.
	var agent *peersim.ModuleAgent
	online, running := make(map[string]string), make(map[string]string)
	for i := range f.Servers {
		agent = &peersim.ModuleAgent{Node: fmt.Sprint("n", i)}
		f.runAgent(agent, f.dialUpstream(i))
		online["upstream:"+agent.Node], running["upstream:"+agent.Node] = "ONLINE", "RUNNING"
	}
	f.waitForAgents(online)
	const name = "count-packets"
	store := func(value string, edits ...string) {
		t.Helper()
		f.deploy(tricorderBundle(t, "int x;", edits...))
		f.waitForInstances(name, running)
		sql, err := agent.Insert(name)
		must(t, err)
		_, err = pg.Query(f.ctx, strings.Replace(sql, "$1", pgdb.QuoteText(value), 1))
		must(t, err)
	}
	want := func(sql, want string) {
		t.Helper()
		if got, err := pg.Query(f.ctx, sql); err != nil || fmt.Sprint(got) != want {
			t.Errorf("%s = %v, %v; want %s", sql, got, err, want)
		}
	}
	store(`{"a":1}`)
	f.undeploy(name)
	f.waitForInstances(name, map[string]string{})
	store(`{"a":2}`)
	store("not JSON", `"type": 5`, `"type": 6`)
	store("3", `"data"`, `"User"`) // a keyword
	want(`SELECT data->'a', data$text, "user" FROM tricorder_module_count_packets`, "[[1  ] [2  ] [ not JSON ] [  3]]")
	store("4", `"name": ""`, `"name": "Mine"`, `"type": 5`, `"type": 2`)
	store("5", `"name": ""`, `"name": "Mine"`, `"type": 5`, `"type": 3`) // INTEGER is INT
	want("SELECT sum(data) FROM mine", "[[9]]")

	// Without its table, a version is refused and the previous one keeps running.
	pg.Stop()
	before := agent.Running()[name]
	f.startRollout(tricorderBundle(t, "int second;"), nil)
	f.wantRollback(name, "create the PostgreSQL table tricorder_module_count_packets: ")
	f.waitForInstances(name, running)
	if agent.Running()[name] != before {
		t.Error("a refused rollout restarted the module")
	}
	late := &peersim.ModuleAgent{Node: "late"}
	f.runAgent(late, f.dialUpstream(0))
	wait.Until(t, "late agent has failed", func() bool {
		return strings.HasPrefix(f.instances(name)["upstream:late"], "FAILED create the PostgreSQL table mine: ")
	})
	must(t, pg.Start(f.ctx))
	_, err := f.modules().Deploy(f.ctx, &modulev1.DeployRequest{Name: name})
	must(t, err)
	running["upstream:late"] = "RUNNING"
	f.waitForInstances(name, running)
}

func TestUpstreamAgentsNeedDatabase(t *testing.T) {
	f := newFixture(t, 1, func(c *cluster.Config) { c.Tricorder.Database = nil })
	upstream := &peersim.ModuleAgent{Node: "n"}
	f.runAgent(upstream, f.dialUpstream(0))
	f.waitForAgents(map[string]string{"upstream:n": "ONLINE"})
	name := f.startRollout(tricorderBundle(t, "int x;"), nil)
	f.wantRollback(name, "set tricorder.postgres")

	f.runNode(0, "n", nil)
	f.deploy(tricorderBundle(t, "int x;"))
	if got := f.instances(name); got["n"] != "RUNNING" || !strings.HasPrefix(got["upstream:n"], "SKIPPED the servers have no database") {
		t.Errorf("instances = %q, want the upstream agent skipped", got)
	}
	if got := upstream.Running(); len(got) != 0 {
		t.Errorf("upstream agent runs %v, want nothing", got)
	}
}
