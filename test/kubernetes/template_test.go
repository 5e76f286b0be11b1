//go:build e2e

package kubernetes

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"

	"trivet/test/kit/kubetest"
)

// templateManifest has the objects that the generated containers refer to.
const templateManifest = `
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: text}, data: {A: "$(B)", B: "$$", K: "two\nlines", 1.x-y: "", ECHO_PORT: own},
  binaryData: {BIN: Ymlu}}
---
{apiVersion: v1, kind: Secret, metadata: {name: text}, stringData: {A: "s'é\"", C: " c "}}
---
{apiVersion: v1, kind: Service, metadata: {name: headless}, spec: {clusterIP: None, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: alias}, spec: {type: ExternalName, externalName: example.test, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: my-v6}, spec: {ipFamilyPolicy: PreferDualStack, ipFamilies: [IPv6],
  ports: [{name: dns-udp, port: 53, protocol: UDP}, {name: dns, port: 53}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: echo}, spec: {ports: [{port: 7}]}}
`

// templateSet takes the containers in JSON.
const templateSet = `
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {replicas: 1, ordinals: {start: 5}, selector: {matchLabels: {app: db}},
  template: {metadata: {labels: {app: db}, annotations: {note: "$(A) $$"}}, spec: {terminationGracePeriodSeconds: 0, containers: %s}}}}
`

// A templateGenerator makes containers whose variables replace and refer to each other.
type templateGenerator struct{ *rand.Rand }

func (g templateGenerator) pick(choices ...string) string { return choices[g.IntN(len(choices))] }

func (g templateGenerator) makeContainer(name string) corev1.Container {
	amounts := corev1.ResourceList{"cpu": resource.MustParse("1500m"), "memory": resource.MustParse("100.5Mi")}
	c := corev1.Container{Name: name, Image: kubetest.Toolbox, Command: []string{"sleep", "1000"}, Resources: corev1.ResourceRequirements{
		Limits: amounts, Requests: corev1.ResourceList{"cpu": resource.MustParse("1m")},
	}}
	for range 4 {
		from, ref := corev1.EnvFromSource{Prefix: g.pick("", "", "P_")}, corev1.LocalObjectReference{Name: g.pick("text", "text", "absent")}
		if g.IntN(2) == 0 {
			from.ConfigMapRef = &corev1.ConfigMapEnvSource{LocalObjectReference: ref, Optional: new(true)}
		} else {
			from.SecretRef = &corev1.SecretEnvSource{LocalObjectReference: ref, Optional: new(true)}
		}
		c.EnvFrom = append(c.EnvFrom, from)
	}
	for i := range 150 {
		v := corev1.EnvVar{Name: fmt.Sprint("V", i)}
		if g.IntN(4) == 0 {
			v.Name = g.pick("A", "B", "C", "P_A", "ECHO_SERVICE_PORT")
		}
		if g.IntN(3) == 0 {
			v.ValueFrom = g.makeSource()
		} else {
			v.Value = g.makeValue(i)
		}
		c.Env = append(c.Env, v)
	}
	// These values are known only to a pod.
	uid := &corev1.EnvVarSource{FieldRef: &corev1.ObjectFieldSelector{FieldPath: "metadata.uid"}}
	c.Env = append(c.Env, corev1.EnvVar{Name: "V0", ValueFrom: uid}, corev1.EnvVar{Name: "V1", Value: "id-$(V0)"})
	return c
}

func (g templateGenerator) makeValue(position int) (value string) {
	for range g.IntN(5) {
		name := g.pick("A", "B", "C", "K", "P_A", "1.x-y", "BIN", "ECHO_SERVICE_HOST", "ECHO_SERVICE_PORT", "MY_V6_PORT", "HEADLESS_SERVICE_HOST",
			"KUBERNETES_PORT", fmt.Sprint("V", g.IntN(position+5)))
		value += g.pick("$("+name+")", "$("+name+")", "$$("+name+")", "$"+name, "$", "$$", "$(", ")", " é", "\n")
	}
	return value
}

func (g templateGenerator) makeSource() *corev1.EnvVarSource {
	ref, key := corev1.LocalObjectReference{Name: g.pick("text", "text", "absent")}, g.pick("A", "B", "C", "BIN")
	switch g.IntN(5) {
	case 0:
		return &corev1.EnvVarSource{ConfigMapKeyRef: &corev1.ConfigMapKeySelector{LocalObjectReference: ref, Key: key, Optional: new(true)}}
	case 1:
		return &corev1.EnvVarSource{SecretKeyRef: &corev1.SecretKeySelector{LocalObjectReference: ref, Key: key, Optional: new(true)}}
	case 2:
		return &corev1.EnvVarSource{FieldRef: &corev1.ObjectFieldSelector{FieldPath: g.pick(
			"metadata.name", "metadata.namespace", "spec.serviceAccountName", "metadata.labels['app']", "metadata.annotations['note']",
			"metadata.labels['apps.kubernetes.io/pod-index']", "metadata.labels['statefulset.kubernetes.io/pod-name']")}}
	}
	name, divisor := "cpu", g.pick("0", "1", "1m")
	if g.IntN(2) == 0 {
		name, divisor = "memory", g.pick("0", "1", "1k", "1Mi", "1Ei")
	}
	return &corev1.EnvVarSource{ResourceFieldRef: &corev1.ResourceFieldSelector{
		ContainerName: g.pick("", "c0"), Resource: g.pick("limits.", "requests.") + name, Divisor: resource.MustParse(divisor),
	}}
}

// TestTemplateMatchesKubelet compares the environments of a pod's containers with what "trivet run"
// builds from the template once the pod is gone.
func TestTemplateMatchesKubelet(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	ns.apply(t, templateManifest)
	dev := ns.newDeveloper(t, "alice")
	ns.kubectl(t, "create", "role", "read", "--verb=get", "--resource=configmaps,secrets")
	ns.kubectl(t, "create", "rolebinding", "read", "--role=read", "--user", dev.name)
	ns.deploySample(t, "api", 1) // which lends its network

	g := templateGenerator{rand.New(rand.NewPCG(1, 2))}
	var containers []corev1.Container
	for i := range 5 {
		containers = append(containers, g.makeContainer(fmt.Sprint("c", i)))
	}
	spec, err := json.Marshal(containers)
	must(t, err)
	ns.apply(t, fmt.Sprintf(templateSet, spec))
	ns.awaitRollout(t, "statefulset/db")
	kubelet := map[string]map[string]string{}
	for _, c := range containers {
		kubelet[c.Name] = map[string]string{}
		environ := ns.kubectl(t, "exec", "db-5", "-c", c.Name, "--", "cat", "/proc/1/environ")
		for pair := range strings.SplitSeq(strings.TrimSuffix(environ, "\x00"), "\x00") {
			name, value, _ := strings.Cut(pair, "=")
			kubelet[c.Name][name] = value
		}
	}
	ns.kubectl(t, "scale", "statefulset/db", "--replicas=0")
	ns.kubectl(t, "wait", "--for=delete", "pod/db-5", "--timeout", timeout.String())

	for _, name := range slices.Sorted(maps.Keys(kubelet)) {
		r := dev.trivet(t, "run", "db", "--container", name, "--network", "proxy", "--env", "*", "--env-file", name+".json", "--", "cat", name+".json")
		var got map[string]string
		if err := json.Unmarshal([]byte(r.Out), &got); r.Code != 0 || err != nil {
			t.Fatalf("container %s: exit %d, %v\n%s%s", name, r.Code, err, r.Out, r.Err)
		}
		if !strings.Contains(r.Err, "admission webhooks, and V0 (metadata.uid), V1 (refers to V0)\n") {
			t.Errorf("container %s: the warning does not name exactly V0 and V1:\n%s", name, r.Err)
		}
		want := kubelet[name]
		maps.DeleteFunc(want, func(name, _ string) bool {
			return slices.Contains([]string{"V0", "V1", "PATH", "HOME", "HOSTNAME"}, name) // the runtime adds the last three
		})
		maps.DeleteFunc(got, func(name, _ string) bool {
			return strings.HasPrefix(name, "TRIVET_") || strings.HasPrefix(name, "TELEPRESENCE_")
		})
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("container %s (-kubelet +trivet):\n%s", name, diff)
		}
	}
}
