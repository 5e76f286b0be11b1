//go:build e2e

package incidents

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"trivet/test/kit/kubetest"
)

// An incident is a fault in an application, and the right diagnosis.
type incident struct {
	app, name string
	// fault returns when the fault is in effect.
	fault, repair step
	// The first cause must name workload, and have one of the kinds, which are separated by "|".
	// The kind "replica" must also name the workload's first pod.
	kinds, workload string
}

var incidents = []incident{
	{
		// Cached pages still work.
		app: "wiki", name: "missing-table", kinds: "statement", workload: "mariadb",
		fault:  mariadb("RENAME TABLE revision TO revision_old"),
		repair: mariadb("RENAME TABLE revision_old TO revision"),
	},
	{
		app: "wiki", name: "bad-replica", kinds: "replica", workload: "mediawiki",
		fault:  inFirstPod("mediawiki", "echo 'broken();' >>/tmp/LocalSettings.php"),
		repair: inFirstPod("mediawiki", restoreWikiSettings),
	},
	{
		// MediaWiki gives up on the cache after half a second, so pages are slow but do not fail.
		app: "wiki", name: "frozen-cache", kinds: "frozen", workload: "memcached",
		fault:  signal("memcached", syscall.SIGSTOP),
		repair: signal("memcached", syscall.SIGCONT),
	},
	{
		app: "wiki", name: "unknown-name", kinds: "dns", workload: "mediawiki",
		fault: func(t *testing.T, ns namespace) {
			inPods("mediawiki", `sed -i "s/'mariadb'/'primary.wiki.svc.`+cluster.Domain+`'/" /tmp/LocalSettings.php`)(t, ns)
		},
		repair: inPods("mediawiki", restoreWikiSettings),
	},
	{
		app: "redmine", name: "lock", kinds: "blocked", workload: "postgres",
		fault:  scale("migration", 1),
		repair: scale("migration", 0),
	},
	{
		// The page of an issue raises an exception. No statement fails.
		app: "redmine", name: "failing-route", kinds: "errors", workload: "redmine",
		fault:  psql("redmine", "UPDATE issues SET priority_id = priority_id + 1000"),
		repair: psql("redmine", "UPDATE issues SET priority_id = priority_id % 1000"),
	},
	{
		app: "redmine", name: "dead-database", kinds: "down", workload: "postgres",
		fault:  scale("postgres", 0),
		repair: scale("postgres", 1),
	},
	{
		app: "httpbin", name: "full-pool", kinds: "saturated", workload: "httpbin",
		fault:  scale("batch", 1),
		repair: scale("batch", 0),
	},
	{
		// One route takes longer than nginx waits, while workers are free. It is slower than in
		// its past, and it is also true that some requests wait in httpbin.
		app: "httpbin", name: "late-504", kinds: "slow|blocked", workload: "httpbin",
		fault:  scale("export", 1),
		repair: scale("export", 0),
	},
	{
		// gunicorn answers 500 to each path that lacks this prefix.
		app: "httpbin", name: "bad-rollout", kinds: "rollout", workload: "httpbin",
		fault:  steps(kubectl("set", "env", "deploy/httpbin", "SCRIPT_NAME=/api"), rolledOut("httpbin")),
		repair: steps(kubectl("rollout", "undo", "deploy/httpbin"), rolledOut("httpbin")),
	},
	{
		app: "blog", name: "throttling", kinds: "throttled", workload: "graphql",
		fault:  resizeCPU("graphql", "10m", "10m"),
		repair: resizeCPU("graphql", "50m", "2"),
	},
	{
		app: "blog", name: "frozen-database", kinds: "frozen", workload: "postgres",
		fault:  signal("postgres", syscall.SIGSTOP),
		repair: signal("postgres", syscall.SIGCONT),
	},
	{
		// One row no longer fits in the memory of its reader.
		app: "blog", name: "oom-kill", kinds: "oom", workload: "graphql",
		fault:  steps(psql("blog", "UPDATE posts SET body = repeat('x', 60000000) WHERE id = 1"), exited("graphql", "OOMKilled")),
		repair: steps(psql("blog", "UPDATE posts SET body = 'Text' WHERE id = 1"), replacePods("graphql")),
	},
	{
		app: "store", name: "frozen-database", kinds: "frozen", workload: "mongodb",
		fault:  signal("mongodb", syscall.SIGSTOP),
		repair: signal("mongodb", syscall.SIGCONT),
	},
	{
		app: "temporal", name: "crash-loop", kinds: "crash", workload: "temporal",
		fault:  steps(inPods("temporal", "rm /tmp/temporal.db*; echo damaged >/tmp/temporal.db"), signal("temporal", syscall.SIGKILL)),
		repair: replacePods("temporal"),
	},
	{
		app: "etcd", name: "dead-server", kinds: "down", workload: "etcd",
		fault:  scale("etcd", 0),
		repair: scale("etcd", 1),
	},
	{
		// The nodes share this machine's CPUs, so the two pods are put on one, as on a small node.
		app: "redmine", name: "noisy-neighbour", kinds: "contention", workload: "reports",
		fault:  steps(inPods("redmine", "taskset -a -p 1 1"), scale("reports", 1)),
		repair: steps(scale("reports", 0), inPods("redmine", "taskset -a -p ffffffff 1")),
	},
	{
		app: "wiki", name: "dns-outage", kinds: "dns", workload: "cluster DNS",
		fault:  in("kube-system", scale("coredns", 0)),
		repair: in("kube-system", scale("coredns", 1)),
	},
}

const restoreWikiSettings = "cat /apps/LocalSettings.php >/tmp/LocalSettings.php"

// A step changes something in a namespace.
type step func(t *testing.T, ns namespace)

func steps(all ...step) step {
	return func(t *testing.T, ns namespace) {
		for _, s := range all {
			s(t, ns)
		}
	}
}

func in(ns namespace, s step) step { return func(t *testing.T, _ namespace) { s(t, ns) } }

func kubectl(args ...string) step {
	return func(t *testing.T, ns namespace) { ns.kubectl(t, args...) }
}

func rolledOut(workload string) step {
	return kubectl("rollout", "status", "deploy/"+workload, waitFlag)
}

func scale(workload string, replicas int) step {
	return steps(kubectl("scale", "deploy/"+workload, "--replicas", strconv.Itoa(replicas)), rolledOut(workload))
}

// replacePods ends the kubelet's delay between restarts.
func replacePods(workload string) step {
	return steps(kubectl("delete", "pods", "-l", "app="+workload), rolledOut(workload))
}

// exited waits until a container has exited for the given reason.
func exited(workload, reason string) step {
	return kubectl("wait", "pods", "-l", "app="+workload, "--for", "jsonpath={.status.containerStatuses[0]..terminated.reason}="+reason, waitFlag)
}

// resizeCPU changes the pods in place, so that there is no rollout.
func resizeCPU(workload, request, limit string) step {
	return func(t *testing.T, ns namespace) {
		patch := fmt.Sprintf(`{"spec": {"containers": [{"name": %q, "resources": {"requests": {"cpu": %q}, "limits": {"cpu": %q}}}]}}`,
			workload, request, limit)
		for _, pod := range ns.pods(t, workload) {
			ns.kubectl(t, "patch", "pod", pod, "--subresource", "resize", "--patch", patch)
			ns.kubectl(t, "wait", "pod", pod, "--for", "jsonpath={.status.containerStatuses[0].resources.limits.cpu}="+limit, waitFlag)
		}
	}
}

func inPods(workload, script string) step {
	return func(t *testing.T, ns namespace) {
		for _, pod := range ns.pods(t, workload) {
			ns.kubectl(t, "exec", pod, "--", "sh", "-ec", script)
		}
	}
}

func inFirstPod(workload, script string) step {
	return func(t *testing.T, ns namespace) {
		ns.kubectl(t, "exec", ns.pods(t, workload)[0], "--", "sh", "-ec", script)
	}
}

func mariadb(statement string) step {
	return kubectl("exec", "deploy/mariadb", "--", "mariadb", "-S", "/tmp/mysql.sock", "wiki", "-e", statement)
}

func psql(database, statement string) step {
	return kubectl("exec", "deploy/postgres", "--", "/apps/postgres-bin/psql", "-h", "localhost", "-U", "postgres", database, "-c", statement)
}

// signal sends sig to the processes of a workload's container. It does so from outside, because
// the first process of a container ignores SIGSTOP and SIGKILL from inside.
func signal(workload string, sig syscall.Signal) step {
	return func(t *testing.T, ns namespace) {
		container := ns.kubectl(t, "get", "pods", "-l", "app="+workload, "-o", "jsonpath={.items[0].status.containerStatuses[0].containerID}")
		id, ok := strings.CutPrefix(container, "containerd://")
		if !ok {
			t.Fatalf("%s has no container", workload)
		}
		signaled := 0
		for _, node := range kubetest.Nodes {
			pids, err := cluster.FindProcesses(node, func([]string) bool { return true })
			must(t, err)
			for _, pid := range pids {
				// Both calls fail if the process has exited.
				cgroups, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cgroup", pid))
				if strings.Contains(string(cgroups), id) && syscall.Kill(pid, sig) == nil {
					signaled++
				}
			}
		}
		if signaled == 0 {
			t.Fatalf("%s has no process", workload)
		}
	}
}
