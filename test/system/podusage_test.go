//go:build e2e

package system

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/memlimit"
	"trivet/test/kit/wait"
)

// makeCPUGroup returns the cgroup.procs of a new cgroup with a quota in percent of one CPU.
func makeCPUGroup(t *testing.T, percent int) string {
	parent, file := "/sys/fs/cgroup", "cpu.max"
	if _, err := os.Stat(parent + "/cpu/cpu.shares"); err == nil {
		parent, file = parent+"/cpu", "cpu.cfs_quota_us"
	}
	dir, err := os.MkdirTemp(parent, "trivet-test-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { wait.For(t, wait.Timeout, "the cgroup is removed", func() error { return os.Remove(dir) }) })
	if err := os.WriteFile(filepath.Join(dir, file), fmt.Append(nil, percent*1000), 0o600); err != nil {
		t.Skip("no cgroup with a CPU quota: ", err)
	}
	return filepath.Join(dir, "cgroup.procs")
}

// TestPodUsage checks that a developer sees the throttling, the stop and the OOM kill of their own workloads.
func TestPodUsage(t *testing.T) {
	t.Parallel()
	c := harness.StartServers(t)
	memory, err := memlimit.New(32 << 20)
	if err != nil {
		t.Skip("no cgroup with a memory limit: ", err)
	}
	t.Cleanup(func() { _ = memory.Remove() }) // an empty one is harmless
	workloads, trigger := "workloads:\n", filepath.Join(t.TempDir(), "grow")
	launch := func(namespace, name, procs, script string) {
		p := harness.Launch(t, harness.Command{Name: name, Path: "/bin/sh", Args: []string{"-c", "echo $$ >" + procs + "; " + script}})
		workloads += fmt.Sprintf("- {namespace: %s, name: %s, pods: [{name: %[2]s-0, ip: 127.0.0.1, hostNetwork: true, containers: [{name: app, pid: %d}]}]}\n",
			namespace, name, p.PID())
	}
	launch("shop", "busy", makeCPUGroup(t, 10), "while :; do :; done")
	launch("shop", "hungry", memory.ProcsFile(), "until [ -e "+trigger+" ]; do sleep 0.1; done; ulimit -v 1000000; exec tail /dev/zero")
	launch("shop", "halted", makeCPUGroup(t, 10), "kill -STOP $$")
	shared := makeCPUGroup(t, 10)
	launch("shop", "left", shared, "exec sleep inf")
	launch("shop", "right", shared, "exec sleep inf")
	launch("bank", "ledger", makeCPUGroup(t, 10), "exec sleep inf")
	c.Modules = true
	c.AddNode(t, harness.NodeName, []byte(workloads))
	c.MustRun(t, "admin", "policy", "set", "dev", "--namespaces", "shop", "--allow", "observe")
	c.MustRun(t, "module", "deploy", "requests")

	await := func(want, query string, run func(...string) harness.Result) {
		t.Helper()
		wait.For(t, waitTimeout, query, func() error {
			r := run("sql", query)
			if _, rows, _ := strings.Cut(r.Out, "\n"); strings.Join(strings.Fields(rows), " ") != want {
				return fmt.Errorf("got %+v, want %q", r, want)
			}
			return nil
		})
	}
	operator := func(args ...string) harness.Result { return c.MustRun(t, args...) }
	developer := func(args ...string) harness.Result { return c.Trivet(t, harness.ClientContext, args...) }
	const names = "SELECT DISTINCT workload FROM requests_pods ORDER BY 1"
	await("busy halted hungry", names, developer)
	await("busy halted hungry ledger", names, operator)
	await("busy 100", "SELECT DISTINCT workload, cpu_limit FROM requests_pods WHERE throttled_periods > 0 AND periods >= throttled_periods", developer)
	await("halted", "SELECT DISTINCT workload FROM requests_pods WHERE stopped", operator)

	if err := os.WriteFile(trigger, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	await("hungry 1", "SELECT workload, oom_kills FROM requests_pods WHERE oom_kills > 0 AND memory_limit = 32 * 1024 * 1024", developer)
}
