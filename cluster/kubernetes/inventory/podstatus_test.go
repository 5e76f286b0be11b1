//go:build linux

package inventory

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"
)

func TestDescribePods(t *testing.T) {
	t.Parallel()
	const (
		node  = `spec: {nodeName: n1, containers: [{name: app}]}, `
		oom   = `{terminated: {reason: OOMKilled, exitCode: 137, finishedAt: "1970-01-01T00:00:30Z"}}`
		crash = `{terminated: {reason: Error, exitCode: 1, finishedAt: "1970-01-01T00:00:40Z"}}`
	)
	for name, tc := range map[string]struct{ fields, want string }{
		"unschedulable": {
			`status: {conditions: [{type: PodScheduled, status: "False", reason: Unschedulable}]}`,
			`pending since 10, 0 restarts, "Unschedulable", exit  "" 0 at 0`,
		},
		"restarted": {
			node + `status: {conditions: [{type: Ready, status: "True", lastTransitionTime: "1970-01-01T00:00:35Z"}],
				initContainerStatuses: [{name: init, state: {terminated: {reason: Completed, exitCode: 0, finishedAt: "1970-01-01T00:00:50Z"}}}],
				containerStatuses: [{name: app, restartCount: 2, state: {running: {}}, lastState: ` + oom + `}]}`,
			`ready since 35, 2 restarts, "", exit app "OOMKilled" 137 at 30`,
		},
		"not yet restarted": {
			node + `status: {containerStatuses: [{name: app, restartCount: 1, state: ` + crash + `, lastState: ` + oom + `},
				{name: log, restartCount: 1, state: {waiting: {reason: CrashLoopBackOff}}, lastState: ` + oom + `}]}`,
			`pending since 10, 2 restarts, "CrashLoopBackOff", exit app "Error" 1 at 40`,
		},
		"failing init container": {
			node + `status: {initContainerStatuses: [{name: init, restartCount: 3, state: {waiting: {reason: CrashLoopBackOff}}, lastState: ` + crash + `}],
				containerStatuses: [{name: app, state: {waiting: {reason: PodInitializing}}}]}`,
			`pending since 10, 3 restarts, "CrashLoopBackOff", exit init "Error" 1 at 40`,
		},
		"missing image": {
			node + `status: {containerStatuses: [{name: a, state: {waiting: {reason: ContainerCreating}}}, ` +
				`{name: b, state: {waiting: {reason: ImagePullBackOff}}}]}`,
			`pending since 10, 0 restarts, "ImagePullBackOff", exit  "" 0 at 0`,
		},
	} {
		fx := newFixture(t)
		fx.put("StatefulSet", "db", "", "")
		fx.put("Pod", "db-0",
			ownedBy("apps/v1", "StatefulSet", "db")+`creationTimestamp: "1970-01-01T00:00:10Z", labels: {controller-revision-hash: db-7}`, tc.fields)
		pods := fx.inv.DescribePods(fx.find("db"))
		if len(pods) != 1 || pods[0].GetRevision() != "db-7" || pods[0].GetCreated().GetSeconds() != 10 {
			t.Fatalf("%s: got %v, want one pod of revision db-7, created at 10", name, pods)
		}
		p, exit := pods[0], pods[0].GetLastExit()
		fx.expect(name, fmt.Sprintf("%s since %d, %d restarts, %q, exit %s %q %d at %d", p.GetState(), p.GetStateSince().GetSeconds(), p.GetRestarts(),
			p.GetWaitingReason(), exit.GetContainer(), exit.GetReason(), exit.GetCode(), exit.GetTime().GetSeconds()), tc.want)
	}
}

func TestStatusIsNotReplicated(t *testing.T) {
	t.Parallel()
	fx := newFixture(t)
	const fields = `spec: {nodeName: n1}, status: {containerStatuses: [{name: app, restartCount: %d, state: {waiting: {reason: %s}}}]}`
	fx.put("Pod", "web", "", fmt.Sprintf(fields, 1, "CrashLoopBackOff"))
	before := fx.find("web")
	fx.put("Pod", "web", "", fmt.Sprintf(fields, 2, "RunContainerError"))
	if after := fx.find("web"); !proto.Equal(before, after) {
		t.Errorf("the row changed from %v to %v", before, after)
	}
}

func TestOrphanServices(t *testing.T) {
	t.Parallel()
	fx := newFixture(t)
	fx.put("Pod", "web", "labels: {app: web}", running("10.0.0.1", ""))
	fx.put("Deployment", "idle", "", "spec: {replicas: 0, template: {metadata: {labels: {app: idle}}}}")
	for name, selector := range map[string]string{"web": "app: web", "idle": "app: idle", "manual": "", "rates": "tier: x, app: web"} {
		fx.put("Service", name, "", "spec: {selector: {"+selector+"}}")
	}
	fx.put("Service", "secret", "namespace: bank", "spec: {selector: {app: web}}")
	var got []string
	for _, s := range fx.inv.ListOrphanServices(func(namespace string) bool { return namespace == "shop" }) {
		got = append(got, s.GetNamespace()+"/"+s.GetName()+" "+s.GetSelector())
	}
	fx.expect("orphans", fmt.Sprint(got), "[shop/rates app=web,tier=x]")
}
