//go:build e2e

package kubernetes

import (
	"fmt"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// nginx overwrites its environment in memory.
const nginxPod = `containers: [{name: app, image: $IMAGE,
  command: [sh, -c, "echo 'daemon off; user root; pid /pid; events {}' >/conf; exec nginx -e stderr -c /conf"],
  envFrom: [{configMapRef: {name: many}}],
  env: [{name: X_DB, value: db}, {name: X_URL, value: "sql://$(X_DB)"},
    {name: X_PASSWORD, valueFrom: {secretKeyRef: {name: db, key: password}}}]}]`

func TestEnvironmentComesFromTheSpec(t *testing.T) {
	t.Parallel()
	shop := newNamespace(t)
	many := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: "many"}, Data: map[string]string{"X_HUGE": strings.Repeat("x", 100<<10)}}
	for i := range 3000 {
		many.Data[fmt.Sprint("MANY_", i)] = strings.Repeat("x", 40)
	}
	must(t, cluster.Admin.Create(t.Context(), corev1.SchemeGroupVersion.WithResource("configmaps"), shop.name, many))
	shop.kubectl(t, "create", "secret", "generic", "db", "--from-literal=password=secret")
	shop.apply(t, deployment("web", 1, nginxPod))
	alice := shop.newDeveloper(t, "alice")
	shop.awaitRollout(t, "deployment/web")

	r := alice.trivet(t, "intercept", "web", "--all", "-p", laptopPort()+":80", "--", "env")
	for _, want := range []string{"X_DB=db\n", "X_URL=sql://db\n", "X_PASSWORD=secret\n"} {
		if !strings.Contains(r.Out, want) {
			t.Errorf("environment lacks %q", want)
		}
	}
	if n := strings.Count(r.Out, "MANY_"); r.Code != 0 || n != 3000 || !strings.Contains(r.Err, `omitted for size: "X_HUGE"`) {
		t.Errorf("exit %d with %d variables, want 0, 3000 and a warning:\n%s", r.Code, n, r.Err)
	}
	shop.stayHealthy(t, 0)
}

func TestPodsCannotEscapeTheirNamespace(t *testing.T) {
	t.Parallel()
	shop, other := newNamespace(t), newNamespace(t)
	url := shop.deploySample(t, "db", 1)
	victim := shop.pods(t, "app=db")[0]
	other.apply(t, fmt.Sprintf(`
apiVersion: v1
kind: Pod
metadata:
  name: forger
  labels: &forged {app: db, trivet/namespace: %[1]s, trivet/workload: db, trivet/kind: Deployment, trivet/pod: %[2]s,
    trivet/port.http: "8080", io.kubernetes.pod.namespace: %[1]s, io.kubernetes.pod.name: %[2]s, io.kubernetes.pod.uid: %[3]s,
    io.kubernetes.container.name: app, io.cri-containerd.kind: container}
  annotations: *forged
spec:
  nodeName: %[4]s
  containers: [{name: app, image: $IMAGE, command: [sample, -name, forger], env: [{name: X_FORGED, value: x}]}]
`, shop.name, victim.Name, victim.UID, victim.Spec.NodeName)+
		deployment("host", 1, `hostNetwork: true, containers: [{name: app, image: $IMAGE, command: [sleep, "1000"]}]`))
	alice, mallory := shop.newDeveloper(t, "alice"), other.newDeveloper(t, "mallory")
	other.awaitRollout(t, "deployment/host")
	other.kubectl(t, "wait", "--for=condition=Ready", "pod/forger", "--timeout", timeout.String())

	local := alice.startLocal(t, "laptop")
	env := alice.mustTrivet(t, "intercept", "db", "--name", "env", "--all", "-p", local.port, "--", "env")
	if strings.Contains(env, "X_FORGED") || !strings.Contains(env, "DB_SERVICE_HOST=") {
		t.Errorf("environment is not that of %s:\n%s", victim.Name, env)
	}
	alice.intercept(t, "db", "db", "-p", local.port)
	must(t, checkBody(t.Context(), url, "laptop"))
	must(t, checkBody(t.Context(), "http://"+other.pods(t, "app=db")[0].Status.PodIP+":8080", "forger"))

	const kubeletPort = ":10250"
	for _, args := range [][]string{
		{"intercept", "host", "--all", "-p", laptopPort() + kubeletPort, "--", "true"},
		{"connect", "host", laptopPort() + kubeletPort},
	} {
		if r := mallory.trivet(t, args...); r.Code == 0 || !strings.Contains(r.Err, "host network") {
			t.Errorf("trivet %s: exit %d, want a refusal of the host network:\n%s", args, r.Code, r.Err)
		}
	}
}
