//go:build e2e

package kubernetes

import (
	"encoding/json"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"trivet/internal/output/render"
	"trivet/test/kit/wait"
)

// executingPods run /bin/uname a known number of times. The containers of the Job and
// the init container do nothing else, and last about a millisecond.
var executingPods = deployment("web", 2, `
initContainers: [{name: setup, image: $IMAGE, command: [/bin/uname]}],
containers: [{name: app, image: $IMAGE, command: [sh, -c, 'for i in $(seq 200); do /bin/uname; done; exec sample']}]`) + `
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: report}
spec: {schedule: "@yearly", suspend: true, jobTemplate: {spec: {template: {metadata: {labels: {app: report}},
  spec: {nodeName: node-1, restartPolicy: Never, containers: [{name: once, image: $IMAGE, command: [/bin/uname]}]}}}}}
---
apiVersion: v1
kind: Pod
metadata:
  name: forger
  labels: {trivet/workload: web, trivet/namespace: default, io.kubernetes.pod.namespace: default, io.kubernetes.pod.name: web}
spec: {nodeName: node-2, hostNetwork: true, restartPolicy: Never,
  containers: [{name: host, image: $IMAGE, command: [sh, -c, '/bin/uname; /bin/uname; /bin/uname']}]}
`

func TestPodsOnRows(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	admin := newAdmin(t)
	admin.mustTrivet(t, "module", "deploy", "exec-snoop")
	// The nodes share their kernel with this program, and with each other.
	must(t, exec.Command("/bin/true", "--password=laptop").Run())
	ns.apply(t, executingPods)
	ns.kubectl(t, "create", "job", "report-1", "--from", "cronjob/report")
	ns.awaitRollout(t, "deployment/web")
	ns.kubectl(t, "wait", "job/report-1", "--for", "condition=Complete", "--timeout", timeout.String())
	web, job := ns.pods(t, "app=web"), ns.pods(t, "app=report")[0]
	ns.kubectl(t, "exec", web[0].Name, "-c", "app", "--", "/bin/uname")
	ns.kubectl(t, "debug", web[0].Name, "-c", "debugger", "--profile", "baseline", "--image", job.Spec.Containers[0].Image, "--", "/bin/uname")

	admin.awaitExecutions(t, "pod", []string{"-n", ns.name},
		web[0].Name+" 203", web[1].Name+" 201", job.Name+" 1", "forger 3")
	admin.awaitExecutions(t, "workload || '/' || container", []string{"-n", ns.name},
		"web/setup 2", "web/app 401", "web/debugger 1", "report/once 1", "forger/host 3")
	admin.awaitExecutions(t, "node", []string{"-n", ns.name, "-w", "web"},
		web[0].Spec.NodeName+" 203", web[1].Spec.NodeName+" 201")
	admin.awaitExecutions(t, "pod", []string{"-n", "default"})
	const foreign = `SELECT * FROM exec_snoop WHERE arguments LIKE '%--password=laptop%' OR (path = '/bin/uname' AND pod IS NULL)`
	if out := admin.mustTrivet(t, "sql", "-o", "jsonl", foreign); strings.TrimSpace(out) != "" {
		t.Errorf("the nodes have recorded foreign processes:\n%s", out)
	}

	// A developer gets the same rows without asking for a namespace, and no others.
	dev := ns.newDeveloper(t, "dev")
	dev.awaitExecutions(t, "namespace", nil, ns.name+" 408")
	other := newNamespace(t)
	other.deploySample(t, "api", 1)
	other.newDeveloper(t, "dev").awaitExecutions(t, "pod", nil)
	admin.mustTrivet(t, "module", "delete", "exec-snoop")

	undeploy := admin.deployTCPConnect(t)
	checkPeerNames(t, ns, other, dev)
	undeploy()
	checkProfile(t, ns, other, dev)
}

// tcpConnect is held while a test has that module deployed. Parallel tests share the installation,
// and one would undeploy it under another.
var tcpConnect sync.Mutex

func (u *user) deployTCPConnect(t *testing.T) (undeploy func()) {
	t.Helper()
	tcpConnect.Lock()
	unlock := sync.OnceFunc(tcpConnect.Unlock)
	t.Cleanup(unlock)
	u.mustTrivet(t, "module", "deploy", "tcp-connect")
	return func() {
		t.Helper()
		u.mustTrivet(t, "module", "delete", "tcp-connect")
		unlock()
	}
}

// checkProfile needs a developer who is bound to ns and not to other, and no module.
func checkProfile(t *testing.T, ns, other namespace, dev *user) {
	ns.apply(t, deployment("busy", 2, `
containers: [{name: app, image: $IMAGE, command: [sample, -spin]}]`))
	ns.awaitRollout(t, "deployment/busy")
	defer ns.kubectl(t, "delete", "deployment/busy", "--wait=false")
	var profile struct {
		Samples     int
		Nodes, Pods []string
		Functions   []struct {
			Name  string
			Total int
		}
	}
	wait.For(t, timeout, "the profile names the hot function", func() error {
		r := dev.trivet(t, "profile", "busy", "--for", "2s", "-o", "json")
		if r.Code != 0 {
			return fmt.Errorf("exit %d: %s", r.Code, r.Err)
		}
		must(t, json.Unmarshal([]byte(r.Out), &profile))
		if profile.Samples < 20 || profile.Functions[0].Name != "main.spin" || profile.Functions[0].Total < profile.Samples*9/10 {
			return fmt.Errorf("got %s%s", r.Out, r.Err)
		}
		return nil
	})
	if len(profile.Pods) != 2 || len(profile.Nodes) != 2 {
		t.Errorf("the profile covers the pods %q on %q, want two on two nodes", profile.Pods, profile.Nodes)
	}
	if r := dev.trivet(t, "profile", "-n", other.name, "api"); r.Code != render.ExitDenied {
		t.Errorf("profile of another namespace: exit %d, %s", r.Code, r.Err)
	}
}

// checkPeerNames needs the Deployments web in ns and api in other, and a developer of ns.
func checkPeerNames(t *testing.T, ns, other namespace, dev *user) {
	ns.apply(t, `{apiVersion: v1, kind: Service, metadata: {name: members}, spec: {clusterIP: None, selector: {app: web}, ports: [{port: 8080}]}}`)
	web := ns.pods(t, "app=web")
	connect := fmt.Sprintf("for to in %s %s:8080 %s 127.0.0.1:8080; do wget -q -O /dev/null http://$to; done",
		ns.serviceAddress(t, "web", 80), web[1].Status.PodIP, other.serviceAddress(t, "api", 80))
	awaitPeers := func(want ...string) {
		t.Helper()
		wait.For(t, timeout, "the peers have names", func() error {
			since := time.Now().Format(time.RFC3339Nano)
			ns.kubectl(t, "exec", web[0].Name, "-c", "app", "--", "sh", "-c", connect)
			query := []string{
				"sql", "--since", since, "-o", "jsonl",
				`SELECT group_concat(ifnull(peer_workload, '-') || '/' || ifnull(peer_service, '-'), ' ' ORDER BY time) AS peers FROM "tcp-connect"`,
			}
			// The node stores rows in batches, so the first query can be too early.
			r := dev.trivet(t, query...)
			for try := 0; try < 10 && strings.Count(r.Out, "/") < len(want); try++ {
				r = dev.trivet(t, query...)
			}
			if strings.TrimSpace(r.Out) != fmt.Sprintf(`{"peers":%q}`, strings.Join(want, " ")) {
				return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
			}
			return nil
		})
	}
	awaitPeers("web/web", "web/members", "-/-", "web/-")
	if r := dev.trivet(t, "module", "watch", "tcp-connect", "-n", other.name); r.Code != render.ExitDenied || !strings.Contains(r.Err, "did you mean -n ") {
		t.Errorf("watch of another namespace: exit %d, %s", r.Code, r.Err)
	}
	other.apply(t, `{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: api},
  rules: [{apiGroups: [trivet.dev], resources: [workloads], resourceNames: [api], verbs: [observe]}]}`)
	other.kubectl(t, "create", "rolebinding", "api", "--role", "api", "--user", dev.name)
	awaitPeers("web/web", "web/members", "api/api", "web/-")
	other.kubectl(t, "delete", "rolebinding", "api")
	awaitPeers("web/web", "web/members", "-/-", "web/-")
}

// checkRequests needs an installation with requests.enabled.
func checkRequests(t *testing.T) {
	ns := newNamespace(t)
	url, dev := ns.deploySample(t, "web", 1), ns.newDeveloper(t, "dev")
	wait.For(t, timeout, "the developer reads a request", func() error {
		awaitBody(t, url, "app")
		r := dev.trivet(t, "sql", "-o", "jsonl", "SELECT DISTINCT workload, status FROM requests WHERE side = 'server' AND operation = 'GET'")
		if strings.TrimSpace(r.Out) != `{"workload":"web","status":"200"}` {
			return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
	// The other node shares the kernel, and would have the same requests without a pod.
	const repeated = `SELECT * FROM requests WHERE pod IS NULL AND pid IN (SELECT pid FROM requests WHERE namespace = '%s' AND side = 'server')`
	if out := newAdmin(t).mustTrivet(t, "sql", "-o", "jsonl", fmt.Sprintf(repeated, ns.name)); strings.TrimSpace(out) != "" {
		t.Errorf("requests are counted twice:\n%s", out)
	}
}

// awaitExecutions waits until the executions of /bin/uname, grouped by an SQL expression,
// are exactly the given "VALUE COUNT".
func (u *user) awaitExecutions(t *testing.T, expression string, flags []string, want ...string) {
	t.Helper()
	query := fmt.Sprintf(`SELECT %s AS name, count(*) AS n FROM "exec-snoop" WHERE path = '/bin/uname' GROUP BY %[1]s`, expression)
	slices.Sort(want)
	wait.For(t, timeout, "the executions are counted by "+expression, func() error {
		r := u.trivet(t, append([]string{"sql", query, "-o", "jsonl"}, flags...)...)
		var got []string
		for line := range strings.Lines(r.Out) {
			var row struct {
				Name string
				N    json.Number
			}
			must(t, json.Unmarshal([]byte(line), &row))
			got = append(got, fmt.Sprintf("%s %s", row.Name, row.N))
		}
		slices.Sort(got)
		if r.Code != 0 || !slices.Equal(got, want) {
			return fmt.Errorf("got %q, want %q; exit %d: %s", got, want, r.Code, r.Err)
		}
		return nil
	})
}
