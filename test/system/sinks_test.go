//go:build e2e

package system

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/pgtest"
	"trivet/test/kit/wait"
)

// pauseSQL makes a transaction wait while the table pause names its phase: "copy" at
// its tenth row, or "commit" after the node has sent COMMIT.
const pauseSQL = `
CREATE TABLE pause (phase text);
CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE seen int := coalesce(nullif(current_setting('test.rows', true), ''), '0')::int + 1;
BEGIN
	PERFORM set_config('test.rows', seen::text, true);
	WHILE seen >= 10 AND EXISTS (SELECT FROM pause WHERE phase = TG_NAME) LOOP PERFORM pg_sleep(0.05); END LOOP;
	RETURN NEW;
END $$;
CREATE TRIGGER copy BEFORE INSERT ON execs FOR EACH ROW EXECUTE FUNCTION pause();
CREATE CONSTRAINT TRIGGER commit AFTER INSERT ON execs INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pause()`

const execsMetrics = `metrics:
  - {name: runs, type: counter, labels: [command]}
  - {name: pids, type: histogram, value: pid}
`

// sinkFixture is a cluster whose node exports the module execs to both sinks.
type sinkFixture struct {
	*harness.Cluster
	pg      *pgtest.Server
	prom    *prometheus
	module  *testModule
	witness string // a program with a unique name, which is not valid UTF-8
	runs    int
	nodes   []*harness.Process
}

// TestModuleSinks follows rows into Prometheus and PostgreSQL, through failures, and
// out of the node again. Under "make proof", PostgreSQL is down for a minute.
func TestModuleSinks(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX, harness.Prometheus)
	f := &sinkFixture{Cluster: harness.StartServers(t), pg: pgtest.Run(t), module: newTestModule(t, "execs", "1.0.0")}
	f.witness = filepath.Join(t.TempDir(), randomName(8)+"\"\xff")
	if err := os.Symlink("/bin/true", f.witness); err != nil {
		t.Fatal(err)
	}
	manifest := regexp.MustCompile(`(?m)^metrics:.*\n([ -].*\n)*`).ReplaceAll(f.module.bundle.Source, nil)
	f.module.bundle.Source = append(manifest, execsMetrics...)
	f.Modules = true
	f.ModuleSettings = map[string]any{"postgres": map[string]any{"urlFile": f.pg.URLFile}, "prometheus": map[string]any{"enabled": true}}
	f.StartAppAndNode(t)
	snapshot := filepath.Join(f.Dir, "snapshot")
	f.MustRun(t, "admin", "snapshot", "save", snapshot)
	f.module.deploy(t, f.Cluster)

	f.checkPrometheus(t)
	f.checkExactlyOnce(t)
	f.checkDeletion(t)
	f.checkBacklogIsProtected(t)

	f.MustRun(t, "admin", "snapshot", "restore", snapshot, "--force")
	f.module.awaitUnloaded(t)
	for _, node := range append(f.nodes, f.Node) {
		if strings.Contains(node.Stderr(), f.pg.Password) {
			t.Errorf("%s logged the password", node.Name)
		}
	}
}

// runWitness causes n rows and waits until the node has stored them.
func (f *sinkFixture) runWitness(t *testing.T, n int) {
	t.Helper()
	for range n {
		if err := exec.Command(f.witness).Run(); err != nil {
			t.Fatal(err)
		}
	}
	f.runs += n
	f.awaitOutput(t, fmt.Sprintf(`{"n":%d}`, f.runs), "sql", f.countWitnessSQL(), "-o", "jsonl")
}

func (f *sinkFixture) countWitnessSQL() string {
	return fmt.Sprintf("SELECT count(*) AS n FROM execs WHERE substr(command, 1, 8) = '%.8s'", filepath.Base(f.witness))
}

func (f *sinkFixture) awaitOutput(t *testing.T, want string, args ...string) (output string) {
	t.Helper()
	wait.For(t, waitTimeout, fmt.Sprint(args, " prints ", want), func() error {
		r := f.Trivet(t, harness.OperatorContext, args...)
		if output = r.Out + r.Err; !strings.Contains(output, want) {
			return errors.New(output)
		}
		return nil
	})
	return output
}

// awaitSQL waits until the values of a result, separated by spaces, equal want.
func (f *sinkFixture) awaitSQL(t *testing.T, sql, want string) {
	t.Helper()
	wait.For(t, waitTimeout, fmt.Sprintf("%.200s returns %.200s", sql, want), func() error {
		rows, err := f.pg.Query(t.Context(), sql)
		if got := strings.Join(slices.Concat(rows...), " "); err == nil && got != want {
			return fmt.Errorf("got %d rows: %.200s", len(rows), got)
		}
		return err
	})
}

func (f *sinkFixture) checkPrometheus(t *testing.T) {
	f.prom = startPrometheus(t, f.Cluster)
	f.runWitness(t, 7)
	query := fmt.Sprintf(`trivet_module_execs_runs_total{command="%.8s\"\\xff"} == 7
		and on() histogram_quantile(0.5, trivet_module_execs_pids_bucket) > 1`, filepath.Base(f.witness))
	f.prom.awaitData(t, query)
}

// killNode ends the supervisor and the modules process without a chance to clean up.
func (f *sinkFixture) killNode(t *testing.T) {
	t.Helper()
	text, _ := os.ReadFile(filepath.Join(f.Dir, harness.NodeName, "modules.pid"))
	pid, err := strconv.Atoi(strings.TrimSpace(string(text)))
	if err == nil {
		err = errors.Join(f.Node.Signal(syscall.SIGSTOP), syscall.Kill(pid, syscall.SIGKILL), f.Node.Kill())
	}
	if err != nil {
		t.Fatal(err)
	}
	f.nodes = append(f.nodes, f.Node)
}

// stopPostgres produces rows during an outage, which the monitoring must show.
func (f *sinkFixture) stopPostgres(t *testing.T) {
	f.pg.Stop()
	stopped := time.Now()
	f.runWitness(t, 50)
	for time.Since(stopped) < needs.Scale(0, time.Minute) {
		time.Sleep(time.Second)
		f.runWitness(t, 200)
	}
	status := f.awaitOutput(t, "postgres failing", "module", "status", "execs")
	f.awaitOutput(t, `"level":"critical","message":"postgres has stalled for module execs`, "doctor", "-o", "jsonl")
	wait.Until(t, "the node's metrics show the failure", func() bool {
		return strings.Contains(string(scrape(t, f.Node.AdminAddr)), `sink_stalled{module="execs",sink="postgres"} 1`)
	})
	f.prom.checkDashboard(t, f.Cluster)
	f.prom.awaitData(t, `ALERTS{alertname="TrivetSinkFailing"}`)
	requireNoError(t, f.prom.Stop())
	t.Logf("PostgreSQL was down for %s:\n%s", time.Since(stopped).Round(time.Second), status)
	if err := f.pg.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
}

func (f *sinkFixture) checkExactlyOnce(t *testing.T) {
	f.awaitSQL(t, f.countWitnessSQL(), fmt.Sprint(f.runs))
	f.awaitSQL(t, pauseSQL+"; INSERT INTO pause VALUES ('copy')", "")
	f.stopPostgres(t)
	const paused = "SELECT left(query, 4) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"

	f.awaitSQL(t, paused+" AND pid IN (SELECT pid FROM pg_stat_progress_copy WHERE tuples_processed = 9)", "COPY")
	f.killNode(t)
	t.Log("killed the node during COPY, after 9 rows of a batch")
	f.awaitSQL(t, "UPDATE pause SET phase = 'commit'", "")
	f.StartNode(t, 0)

	f.awaitSQL(t, paused, "UPDA")
	f.killNode(t)
	t.Log("killed the node during COMMIT")
	f.awaitSQL(t, "CREATE TABLE before AS SELECT count(*) AS n FROM execs; DELETE FROM pause", "")
	f.awaitSQL(t, "SELECT count(*) > (SELECT n FROM before) FROM execs", "t")
	f.StartNode(t, 0)
	f.awaitOutput(t, "prometheus ok", "module", "status", "execs")
	f.awaitOutput(t, " running ", "module", "status", "execs")
	f.runWitness(t, 5)
	f.module.undeploy(t, f.Cluster)

	stored := f.MustRun(t, "sql", "SELECT pid FROM execs ORDER BY pid", "-o", "jsonl")
	pids := strings.Fields(strings.NewReplacer(`{"pid":`, "", "}", "").Replace(stored.Out))
	f.awaitSQL(t, "SELECT pid FROM execs ORDER BY pid", strings.Join(pids, " "))
	f.awaitSQL(t, "SELECT count(DISTINCT trivet_row), max(trivet_row) FROM execs", fmt.Sprint(len(pids), len(pids)))
	f.awaitSQL(t, f.countWitnessSQL(), fmt.Sprint(f.runs))
	t.Logf("all %d stored rows, %d of them caused by the test, are in PostgreSQL exactly once\n%s", len(pids), f.runs, stored.Err)
	if !strings.Contains(stored.Err, "the node crashed") {
		t.Error("the query does not report the crashes")
	}
	if strings.Contains(string(scrape(t, f.Node.AdminAddr)), "trivet_module_execs") {
		t.Error("an undeployed module still has metrics")
	}
}

func (f *sinkFixture) checkDeletion(t *testing.T) {
	if err := f.Node.Kill(); err != nil {
		t.Fatal(err)
	}
	if r := f.MustRun(t, "module", "delete", "execs", "--force"); !strings.Contains(r.Err, "cannot check node") {
		t.Errorf("delete does not warn of the dead node: %s", r.Err)
	}
	f.StartNode(t, 0)
	wait.Until(t, "the node deletes the rows", func() bool {
		files, err := os.ReadDir(filepath.Join(f.Dir, harness.NodeName, "rows"))
		return err == nil && len(files) == 0
	})
	exported := f.runs
	f.runs = 0
	f.module.deploy(t, f.Cluster)
	f.runWitness(t, 3)
	f.awaitSQL(t, f.countWitnessSQL(), fmt.Sprint(exported+3))
}

func (f *sinkFixture) checkBacklogIsProtected(t *testing.T) {
	f.pg.Stop()
	f.runWitness(t, 2)
	f.module.undeploy(t, f.Cluster)
	f.awaitOutput(t, "rows await export", "module", "status", "execs")
	f.MustRun(t, "module", "deploy", "execs")
}
