//go:build e2e

package kubernetes

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// listedWorkload is an item of "trivet list".
type listedWorkload struct {
	Name, Kind     string
	Ready, Desired int
}

// awaitWorkloads waits until the namespace has exactly the given "KIND/NAME READY/DESIRED".
func (ns namespace) awaitWorkloads(t *testing.T, u *user, want ...string) {
	t.Helper()
	slices.Sort(want)
	wait.For(t, timeout, "the workloads are listed", func() error {
		var list struct{ Items []listedWorkload }
		r := u.trivet(t, "list", "-n", ns.name, "-o", "json")
		if err := json.Unmarshal([]byte(r.Out), &list); err != nil || r.Code != 0 {
			return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
		}
		var got []string
		for _, w := range list.Items {
			got = append(got, fmt.Sprintf("%s/%s %d/%d", w.Kind, w.Name, w.Ready, w.Desired))
		}
		slices.Sort(got)
		if !slices.Equal(got, want) {
			return fmt.Errorf("got %q, want %q", got, want)
		}
		return nil
	})
}

// checkRefused returns an error unless a CLI command fails with want in its message.
func (u *user) checkRefused(t *testing.T, want string, args ...string) error {
	t.Helper()
	if r := u.trivet(t, args...); r.Code == 0 || !strings.Contains(r.Err, want) {
		return fmt.Errorf("trivet %q: exit %d, %s; want a failure with %q", args, r.Code, r.Err, want)
	}
	return nil
}

// controllerManifest returns a controller whose pods have the label app and declare no port.
func controllerManifest(apiVersion, kind, name, app, fields string) string {
	return fmt.Sprintf(`
---
apiVersion: %s
kind: %s
metadata: {name: %s}
spec: {selector: {matchLabels: {app: %[4]s}}, template: {metadata: {labels: {app: %[4]s}},
  spec: {terminationGracePeriodSeconds: 1, containers: [{name: app, image: $IMAGE, command: [sample]}]}}, %s}
`, apiVersion, kind, name, app, fields)
}

func serviceManifest(name, app, target string) string {
	return fmt.Sprintf(`
---
apiVersion: v1
kind: Service
metadata: {name: %s}
spec: {selector: {app: %s}, ports: [{name: public, port: 80, targetPort: %s}]}
`, name, app, target)
}

func TestWorkloadKinds(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	dev := ns.newDeveloper(t, "alice")
	long := "api.v2-" + strings.Repeat("x", 56)
	ns.apply(t, controllerManifest("apps/v1", "Deployment", long, "long", "")+serviceManifest("long", "long", "8080")+
		controllerManifest("apps/v1", "Deployment", "db", "a", "")+serviceManifest("a", "a", "8080")+
		controllerManifest("apps/v1", "StatefulSet", "db", "b", "serviceName: b")+serviceManifest("b", "b", "8080")+
		controllerManifest("apps/v1", "ReplicaSet", "idle", "idle", "replicas: 0")+serviceManifest("lost", "lost", "8080"))
	ns.kubectl(t, "create", "cronjob", "cron", "--image", kubetest.Toolbox, "--schedule", "0 0 29 2 *", "--", "sample")
	ns.kubectl(t, "create", "job", "run-1", "--from", "cronjob/cron")
	ns.kubectl(t, "wait", "pods", "--all", "--for", "condition=Ready", "--timeout", timeout.String())
	ns.awaitWorkloads(t, dev, "Deployment/"+long+" 1/1", "Deployment/db 1/1", "StatefulSet/db 1/1", "ReplicaSet/idle 0/0", "CronJob/cron 1/1")

	for ref, want := range map[string]string{
		"db": "deployment/db, statefulset/db", "svc/lost": "selects no workload", "job/run-1": "use cronjob/cron",
	} {
		must(t, dev.checkRefused(t, want, "intercept", ref, "--name", "refused", "--all", "-p", "9000:8080"))
		must(t, dev.checkRefused(t, want, "connect", ref, laptopPort()+":8080"))
	}
	forwarded := laptopPort()
	harness.Launch(t, dev.command(t, "trivet", "connect", "svc/b", forwarded+":80"))
	laptop := &http.Client{Transport: &http.Transport{DialContext: cluster.Dialer(kubetest.Laptop), DisableKeepAlives: true}}
	wait.For(t, timeout, "the Service's port is forwarded", func() error {
		_, err := get(t.Context(), laptop, "http://127.0.0.1:"+forwarded)
		return err
	})

	for _, c := range []struct{ service, ref, port string }{{"a", "deploy/db", ":80"}, {"b", "svc/b", ":public"}, {"long", long, ""}} {
		url := "http://" + ns.serviceAddress(t, c.service, 80)
		awaitBody(t, url, "app")
		dev.intercept(t, c.service, c.ref, "-p", dev.startLocal(t, c.service).port+c.port)
		must(t, checkBody(t.Context(), url, c.service))
	}

	ns.apply(t, controllerManifest("apps/v1", "Deployment", "stable", "split", "")+serviceManifest("split", "split", "8080")+
		controllerManifest("apps/v1", "StatefulSet", "canary", "split", "serviceName: split"))
	ns.kubectl(t, "rollout", "status", "deploy/stable", "sts/canary", "--timeout", timeout.String())
	url := "http://" + ns.serviceAddress(t, "split", 80)
	awaitBody(t, url, "app")
	split := dev.intercept(t, "split", "svc/split", "-p", dev.startLocal(t, "split").port)
	must(t, checkBody(t.Context(), url, "split"))
	split.Interrupt(t)
	dev.intercept(t, "one", "pod/canary-0", "-p", dev.startLocal(t, "one").port)
	must(t, checkBody(t.Context(), "http://"+ns.kubectl(t, "get", "pod/canary-0", "-o", "jsonpath={.status.podIP}")+":8080", "one"))
}

func TestWorkloadComesAndGoes(t *testing.T) {
	needs.Proof(t)
	t.Parallel()
	ns := newNamespace(t)
	dev := ns.newDeveloper(t, "alice")
	local := dev.startLocal(t, "laptop")
	ns.apply(t, deployment("web", 0, "containers: ["+sampleContainer+"]")+serviceManifest("named", "web", "http"))
	i := dev.startIntercept(t, "web", "svc/named", "-p", local.port)
	if e := i.Await(t, timeout, "no-agent", 0); !strings.Contains(e.Message, "no replicas") {
		t.Errorf("message = %q, want it to mention the replicas", e.Message)
	}
	url := "http://" + ns.serviceAddress(t, "named", 80)
	ns.kubectl(t, "scale", "deployment/web", "--replicas=1")
	awaitBody(t, url, "laptop")

	ns.kubectl(t, "delete", "deployment/web", "--cascade=foreground")
	ns.awaitWorkloads(t, dev, "/web 0/0") // a row without a kind remains for the intercept
	// The intercept resumes, and follows the port's name to its new number.
	ns.apply(t, deployment("web", 1,
		`containers: [{name: app, image: $IMAGE, command: [sample, -listen, ":8081"], ports: [{name: http, containerPort: 8081}]}]`))
	awaitBody(t, url, "laptop")
}

// brokenPodSpec has two containers that fail. Its argument is the init containers.
const brokenPodSpec = `volumes: [{name: key, secret: {secretName: key}}], initContainers: [%s],
containers: [{name: istio-proxy, image: $IMAGE, command: [sh, -c, exit 1], env: [{name: ROLE, value: sidecar}]},
  {name: app, image: $IMAGE, command: [sh, -c, exit 1], env: [{name: ROLE, value: app}], volumeMounts: [{name: key, mountPath: /etc/shop}]}]`

func TestWorkloadsThatDoNotRun(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	dev := ns.newDeveloper(t, "alice")
	ns.kubectl(t, "create", "secret", "generic", "key", "--from-literal=key=s3cret")
	ns.apply(t, deployment("crashing", 1, fmt.Sprintf(brokenPodSpec, ""))+deployment("idle", 0, fmt.Sprintf(brokenPodSpec, ""))+
		deployment("stuck", 1, fmt.Sprintf(brokenPodSpec, "{name: init, image: $IMAGE, command: [sh, -c, exit 1]}")))
	ns.deploySample(t, "api", 1)
	for app, status := range map[string]string{"crashing": "containerStatuses", "stuck": "initContainerStatuses"} {
		ns.kubectl(t, "wait", "pods", "-l", "app="+app, "--for", "jsonpath={.status."+status+"[0].lastState.terminated}", "--timeout", timeout.String())
	}
	output := map[string]string{}
	for _, tc := range []struct{ workload, want, message string }{
		{"crashing", "app app s3cret", "svc/crashing sends no requests"},
		{"stuck", "app app s3cret", "lacks the variables of its image"},
		{"idle", "app app", "waits for a replica"},
	} {
		t.Run(tc.workload, func(t *testing.T) {
			p, finish := dev.startRun(t, true, "echo $ROLE $(curl -fsS api) $(cat /etc/shop/key)", tc.workload, "-p", "8080", "--all")
			finish(tc.want, tc.message)
			output[tc.workload] = p.Stderr()
		})
	}
	// The suggested repair works for somebody whose current namespace is another.
	run(t, kubetest.Laptop, "sh", "-ec", regexp.MustCompile(`kubectl .*patch .*'`).FindString(output["crashing"]))
	if got := ns.kubectl(t, "get", "service/crashing", "-o", "jsonpath={.spec.publishNotReadyAddresses}"); got != "true" {
		t.Errorf("publishNotReadyAddresses = %q after the repair in:\n%s", got, output["crashing"])
	}
}

func TestWorkloadRolloutCRD(t *testing.T) {
	needs.Proof(t)
	t.Parallel()
	ns := newNamespace(t)
	dev := ns.newDeveloper(t, "alice")
	ns.apply(t, `
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: rollouts.argoproj.io}
spec:
  group: argoproj.io
  scope: Namespaced
  names: {kind: Rollout, plural: rollouts}
  versions: [{name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
`)
	t.Cleanup(func() { kubectl(t, "delete", "crd", "rollouts.argoproj.io") })
	kubectl(t, "wait", "crd/rollouts.argoproj.io", "--for", "condition=Established")
	ns.apply(t, controllerManifest("argoproj.io/v1alpha1", "Rollout", "web", "web", "")+serviceManifest("web", "web", "8080"))
	// The test stands in for Argo's controller.
	uid := ns.kubectl(t, "get", "rollouts.argoproj.io/web", "-o", "jsonpath={.metadata.uid}")
	ns.apply(t, controllerManifest("apps/v1", "ReplicaSet",
		"web-1, ownerReferences: [{apiVersion: argoproj.io/v1alpha1, kind: Rollout, name: web, controller: true, uid: "+uid+"}]", "web", ""))
	url := "http://" + ns.serviceAddress(t, "web", 80)
	awaitBody(t, url, "app")
	ns.awaitWorkloads(t, dev, "Rollout/web 1/1")
	dev.intercept(t, "web", "ro/web", "-p", dev.startLocal(t, "laptop").port)
	must(t, checkBody(t.Context(), url, "laptop"))
}

// One pod of a workload with an unknown kind of controller runs where trivet does not.
func TestWorkloadPodWithoutNode(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	dev := ns.newDeveloper(t, "alice")
	local := dev.startLocal(t, "laptop")
	uid := ns.kubectl(t, "create", "configmap", "web", "-o", "jsonpath={.metadata.uid}")
	const pod = `---
{apiVersion: v1, kind: Pod, spec: {nodeName: %s, terminationGracePeriodSeconds: 0, containers: [` + sampleContainer + `]},
 metadata: {name: on-%[1]s, ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: web, controller: true, uid: %s}]}}`
	ns.apply(t, fmt.Sprintf(pod, kubetest.Node1, uid))
	ns.kubectl(t, "wait", "pods", "--all", "--for", "condition=Ready", "--timeout", timeout.String())
	ns.apply(t, fmt.Sprintf(pod, "ghost", uid))
	ns.kubectl(t, "patch", "pod/on-ghost", "--subresource=status", "-p",
		`{"status": {"containerStatuses": [{"name": "app", "state": {"running": {}}}]}}`)
	ns.awaitWorkloads(t, dev, "ConfigMap/web 1/2")
	r := dev.trivet(t, "intercept", "web", "--all", "-p", local.port+":8088", "--", "true")
	for _, want := range []string{"pod on-ghost is on node ghost, which does not run trivet", "does not declare port 8088/TCP"} {
		if r.Code != 0 || !strings.Contains(r.Err, want) {
			t.Errorf("exit %d, %s; want success and the warning %q", r.Code, r.Err, want)
		}
	}
}

// The test is not parallel, because it takes a permission from the servers.
func TestWorkloadsWithoutPermission(t *testing.T) {
	needs.Proof(t)
	ns := newNamespace(t)
	url, dev := ns.deploySample(t, "web", 1), ns.newDeveloper(t, "alice")
	dev.intercept(t, "web", "web", "-p", dev.startLocal(t, "laptop").port)

	rules := kubectl(t, "get", "clusterrole/trivet-server", "-o", "jsonpath={.rules}")
	setRules := func(rules string) { kubectl(t, "patch", "clusterrole/trivet-server", "-p", `{"rules": `+rules+`}`) }
	setRules(strings.ReplaceAll(rules, `"services"`, `"none"`))
	defer func() {
		setRules(rules)
		awaitWorkloadCheck(t, 0)
	}()
	awaitWorkloadCheck(t, 1)
	const rule = "resources: [services], verbs: [list]"
	must(t, dev.checkRefused(t, rule, "intercept", "web", "--name", "other", "--all", "-p", "9000:9000"))
	if r := newAdmin(t).trivet(t, "doctor"); !strings.Contains(r.Out, rule) {
		t.Errorf("doctor does not name the rule:\n%s%s", r.Out, r.Err)
	}
	must(t, checkBody(t.Context(), url, "laptop"))
}

// awaitWorkloadCheck waits until the health check of every server has the given severity.
func awaitWorkloadCheck(t *testing.T, severity int) {
	t.Helper()
	for _, pod := range installation.pods(t, serverSelector) {
		wait.For(t, timeout, "the health check changes on "+pod.Name, func() error {
			body, err := get(t.Context(), caller(), "http://"+net.JoinHostPort(pod.Status.PodIP, "7401")+"/metrics")
			if want := fmt.Sprintf(`{check="workloads"} %d`, severity); err == nil && !strings.Contains(body, want) {
				return fmt.Errorf("the metrics lack %s", want)
			}
			return err
		})
	}
}

// TestRunWorkerAndCronJob follows the section of docs/guides/run.md.
func TestRunWorkerAndCronJob(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	dev := ns.newDeveloper(t, "alice")
	ns.kubectl(t, "create", "secret", "generic", "key", "--from-literal=key=s3cret")
	const spec = `volumes: [{name: key, secret: {secretName: key}}], containers: [{name: app, image: $IMAGE, command: [sleep, "9999"],
  env: [{name: QUEUE, value: orders}], volumeMounts: [{name: key, mountPath: /etc/shop}]}]`
	ns.apply(t, deployment("worker", 1, spec)+`
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: report}
spec: {schedule: "0 0 29 2 *", jobTemplate: {spec: {template: {spec: {restartPolicy: Never, terminationGracePeriodSeconds: 1, `+spec+`}}}}}`)
	ns.deploySample(t, "api", 1)
	ns.awaitRollout(t, "deployment/worker")
	const script = "echo $QUEUE $(curl -fsS api) $(cat /etc/shop/key)"
	_, finish := dev.startRun(t, true, script, "cronjob/report")
	finish("orders app", "lacks the keys of secret/key", "kubectl create job")

	_, finish = dev.startRun(t, true, "until [ -e done ]; do sleep 0.1; done; "+script, "worker", "--all", "--replace")
	pod := ns.pods(t, "app=worker")[0]
	ns.awaitPaused(t, pod, true)
	run(t, kubetest.Laptop, "touch", dev.home+"/done")
	finish("orders app s3cret")
	ns.awaitPaused(t, pod, false)
}
