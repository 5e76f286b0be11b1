//go:build linux

package inventory

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	kruntime "k8s.io/apimachinery/pkg/runtime"
	"k8s.io/utils/ptr"

	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

func (fx *fixture) store(kind string, obj kruntime.Object) {
	o := trim(kind, obj)
	fx.inv.update(o.id, o)
}

func (fx *fixture) expectTooLarge(ref, cause string) {
	fx.t.Helper()
	if _, err := fx.inv.Find("shop", ref); errs.Reason(err) != fsm.ReasonTooLarge || !strings.Contains(err.Error(), cause) {
		fx.t.Errorf("Find(%s) = %v, want an error about %q", ref, err, cause)
	}
}

func allocatedBy(f func()) int {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return int(after.TotalAlloc - before.TotalAlloc)
}

func repeat[T any](n int, element func(i int) T) (out []T) {
	for i := range n {
		out = append(out, element(i))
	}
	return out
}

func newPod(name string) *corev1.Pod {
	return &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{
			Namespace: "shop", Name: name, UID: "uid", Labels: map[string]string{"app": "web"}, Annotations: map[string]string{routedPortsAnnotation: "80"},
		},
		Spec: corev1.PodSpec{NodeName: "n1", Containers: []corev1.Container{{Name: "app"}}},
	}
}

// newPaddedPod returns a pod whose row has about size bytes, which depend on filler.
func newPaddedPod(name string, filler rune, size int) *corev1.Pod {
	p := newPod(name)
	p.Spec.Containers[0].LivenessProbe = &corev1.Probe{ProbeHandler: corev1.ProbeHandler{Exec: &corev1.ExecAction{Command: []string{strings.Repeat(string(filler), size)}}}}
	return p
}

func withMounts(n int) func(*corev1.Pod) {
	return func(p *corev1.Pod) {
		items := repeat(n, func(i int) corev1.KeyToPath { return corev1.KeyToPath{Key: "k", Path: fmt.Sprint("file-", i)} })
		p.Spec.Volumes = []corev1.Volume{{Name: "v", VolumeSource: corev1.VolumeSource{ConfigMap: &corev1.ConfigMapVolumeSource{Items: items}}}}
		p.Spec.Containers[0].VolumeMounts = repeat(n, func(i int) corev1.VolumeMount {
			return corev1.VolumeMount{Name: "v", MountPath: fmt.Sprint("/mnt/", i)}
		})
	}
}

func withFields(n, size int) func(*corev1.Pod) {
	return func(p *corev1.Pod) {
		p.Annotations["a"] = strings.Repeat("$", size)
		from := &corev1.EnvVarSource{FieldRef: &corev1.ObjectFieldSelector{FieldPath: "metadata.annotations['a']"}}
		p.Spec.Containers[0].Env = repeat(n, func(i int) corev1.EnvVar { return corev1.EnvVar{Name: fmt.Sprint("V", i), ValueFrom: from} })
	}
}

func withPorts(n int) func(*corev1.Pod) {
	return func(p *corev1.Pod) {
		ports := func(prefix string) []corev1.ContainerPort {
			return repeat(n, func(i int) corev1.ContainerPort {
				return corev1.ContainerPort{Name: fmt.Sprint(prefix, i), ContainerPort: int32(i + 1)}
			})
		}
		p.Spec.Containers = []corev1.Container{{Name: "app", Ports: ports("tm-p")}, {Name: catalog.SidecarContainer, Ports: ports("p")}}
	}
}

func TestObjectsCostInProportionToTheirSize(t *testing.T) {
	for _, tc := range []struct {
		name    string
		edit    func(*corev1.Pod)
		refusal string
	}{
		{"items times mounts", withMounts(6000), "variables and mounted files"},
		{"variables times an annotation", withFields(10_000, 200<<10), "variables and mounted files"},
		{"ports times the agent's ports", withPorts(10_000), "20000 ports"},
		{"containers", func(p *corev1.Pod) {
			p.Spec.Containers = repeat(1000, func(i int) corev1.Container { return corev1.Container{Name: fmt.Sprint("c", i)} })
		}, "1000 containers"},
		{"arguments of a probe", func(p *corev1.Pod) {
			p.Spec.Containers[0].LivenessProbe = &corev1.Probe{ProbeHandler: corev1.ProbeHandler{Exec: &corev1.ExecAction{Command: make([]string, 700_000)}}}
		}, "700000 mounts and arguments"},
		{"many mounts", withMounts(200), ""},
		{"many variables", withFields(1000, 1000), ""},
		{"many ports", withPorts(maxPorts / 2), ""},
	} {
		t.Run(tc.name, func(t *testing.T) {
			fx, pod := newFixture(t), newPod("web")
			tc.edit(pod)
			pod.Status.PodIPs = []corev1.PodIP{{IP: "10.0.0.1"}}
			deployment := &appsv1.Deployment{ObjectMeta: pod.ObjectMeta, Spec: appsv1.DeploymentSpec{
				Replicas: ptr.To[int32](0), Template: corev1.PodTemplateSpec{ObjectMeta: pod.ObjectMeta, Spec: pod.Spec},
			}}
			for kind, obj := range map[string]kruntime.Object{catalog.Pod: pod, catalog.Deployment: deployment} {
				fx.store(kind, obj) // the first use of a message type allocates its tables
				cost := allocatedBy(func() {
					fx.store(kind, obj)
					fx.inv.Get("shop", fsm.QualifiedName("web", kind))
					fx.inv.listRouted("shop")
				})
				// This counts garbage too. The refused objects would take thousands of times their size.
				if cost > 128*pod.Size() {
					t.Errorf("a %s of %d bytes allocated %d", kind, pod.Size(), cost)
				}
			}
			fx.expect("pods with an address", len(fx.inv.graph.byIP), "1")
			if tc.refusal == "" {
				declared, app := fx.inv.Declared(fx.find("deploy/web"), nil)[0], pod.Spec.Containers[0]
				got := fmt.Sprint(len(declared.GetVariables()), len(declared.GetVolumes()), len(fx.find("pod/web").GetKubernetes().GetContainers()[0].GetPorts()))
				fx.expect("variables, volumes and ports", got, fmt.Sprint(len(app.Env), len(app.VolumeMounts), len(app.Ports)))
				return
			}
			fx.expectTooLarge("pod/web", tc.refusal)
			fx.expectTooLarge("deploy/web", tc.refusal)
			listed, _ := fx.inv.Get("shop", "web:deployment")
			fx.expect("listed state", listed.GetKubernetes().GetState(), "WORKLOAD_STATE_FAILURE")
			fx.expect("reason of Hold", errs.Reason(fx.inv.Hold(t.Context(), "session", listed)), fsm.ReasonTooLarge)
			fx.mirror.sweep(t.Context(), time.Now())
			fx.expect("bytes written", fx.written, "0")
		})
	}
}

func newDeployment(namespace, name string, labels map[string]string) *appsv1.Deployment {
	return &appsv1.Deployment{
		ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: name},
		Spec:       appsv1.DeploymentSpec{Template: corev1.PodTemplateSpec{ObjectMeta: metav1.ObjectMeta{Labels: labels}, Spec: newPod("").Spec}},
	}
}

func newService(namespace, name string, selector map[string]string, ports int) *corev1.Service {
	return &corev1.Service{ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: name}, Spec: corev1.ServiceSpec{
		Selector: selector, Ports: repeat(ports, func(i int) corev1.ServicePort { return corev1.ServicePort{Port: int32(i + 1), Protocol: "TCP"} }),
	}}
}

func TestPartsOfAWorkloadAreBounded(t *testing.T) {
	labels := newPod("").Labels
	for cause, add := range map[string]func(fx *fixture, i int){
		"3000 Service ports": func(fx *fixture, i int) {
			fx.store(catalog.Service, newService("shop", fmt.Sprint("s", i), labels, 1000))
		},
		"1200 Services": func(fx *fixture, i int) {
			for j := range 400 {
				fx.store(catalog.Service, newService("shop", fmt.Sprint("s", i, "-", j), labels, 1))
			}
		},
		"3000 ports": func(fx *fixture, i int) {
			pod := newForeignPod(fmt.Sprint("p", i), "X")
			withPorts(1000)(pod)
			pod.Spec.Containers[0].Name = fmt.Sprint("c", i)
			fx.store(catalog.Pod, pod)
		},
	} {
		fx := newFixture(t)
		fx.store(catalog.Pod, newForeignPod("first", "X"))
		add(fx, 0)
		add(fx, 1)
		fx.find("web")
		add(fx, 2)
		fx.expectTooLarge("web", cause)
	}
}

// newForeignPod returns a pod of the workload "web" of a kind that is not watched.
func newForeignPod(name, kind string) *corev1.Pod {
	pod := newPod(name)
	pod.OwnerReferences = []metav1.OwnerReference{{APIVersion: "x/v1", Kind: kind, Name: "web", Controller: ptr.To(true)}}
	return pod
}

func TestEveryWorkloadOfALargeNamespaceIsComplete(t *testing.T) {
	const workloads = 200
	fx, labels := newFixture(t), newPod("").Labels
	fx.store(catalog.Service, newService("shop", "wide", labels, maxPorts))
	for i := range workloads {
		fx.store(catalog.Deployment, newDeployment("shop", fmt.Sprint("web-", i), labels))
	}
	ports := 0
	for _, key := range fx.inv.List("shop") {
		row, _ := fx.inv.Get(key.Namespace, key.Name)
		for _, s := range row.GetKubernetes().GetServices() {
			ports += len(s.GetPorts())
		}
	}
	fx.expect("ports", ports, fmt.Sprint(workloads*maxPorts))
}

func TestOversizedWorkloadIsNotProposed(t *testing.T) {
	const size = 200 << 10
	fx := newFixture(t)
	fx.store(catalog.Pod, newForeignPod("first", "X"))
	fx.hold("web")
	for i := range fsm.MaxWorkloadBytes/size + 1 {
		pod := newPaddedPod(fmt.Sprint("web-", i), 'x', size)
		pod.OwnerReferences = newForeignPod("", "X").OwnerReferences
		fx.store(catalog.Pod, pod)
	}
	before := fx.written
	fx.mirror.sweep(t.Context(), time.Now())
	fx.expect("bytes written", fx.written-before, "0")
	fx.expect("reason of Hold", errs.Reason(fx.inv.Hold(t.Context(), "other", fx.find("web"))), fsm.ReasonTooLarge)
}

func TestNamesakesAreListedInLinearTime(t *testing.T) {
	const kinds = 1000
	fx := newFixture(t)
	for i := range kinds {
		fx.store(catalog.Pod, newForeignPod(fmt.Sprint("p", i), fmt.Sprint("Kind", i)))
	}
	found := 0
	cost := allocatedBy(func() {
		for _, key := range fx.inv.List("shop") {
			if _, ok := fx.inv.Get(key.Namespace, key.Name); ok {
				found++
			}
		}
	})
	if found != kinds || cost > kinds*(8<<10) {
		t.Errorf("got %d of %d workloads, and allocated %d bytes", found, kinds, cost)
	}
}

func TestUnchangedRoutedWorkloadsAreNotAssembled(t *testing.T) {
	fx := newFixture(t)
	fx.store(catalog.Pod, newPod("web"))
	fx.mirror.refreshRouted()
	first := fx.mirror.routed["shop"]["web"]
	fx.put("Pod", "other", "namespace: data", "")
	fx.mirror.refreshRouted()
	fx.expect("kept", first != nil && fx.mirror.routed["shop"]["web"] == first, "true")
}

func TestHugeQuantityIsNotParsed(t *testing.T) {
	fx := newFixture(t)
	for name, cpu := range map[string]string{"sound": "100m", "huge": "1e-2000000000"} {
		fx.put("Rollout", name, "", `status: {phase: Healthy}, spec: {template: {spec: {containers: [{name: app, Resources: {limits: {cpu: "`+cpu+`"}}}]}}}`)
	}
	fx.expect("sound", fx.find("sound").GetKubernetes().GetState(), "WORKLOAD_STATE_AVAILABLE")
	fx.expect("huge", fx.find("huge").GetKubernetes().GetState(), "WORKLOAD_STATE_FAILURE")
}

func TestHugeQuantityIsNotConverted(t *testing.T) {
	for _, tc := range []struct{ limit, divisor, want string }{
		{"1Ti", "1Mi", `value: "1048576"`},
		{strings.Repeat("9", 1000), "1", `field: "limits.memory"`},
		{"1e2000000000", "1", `field: "limits.memory"`},
		{"1Ti", "1e2000000000", `field: "limits.memory"`},
	} {
		v := new(carrierv1.DeclaredVariable)
		setResource(v, &corev1.ResourceFieldSelector{Resource: "limits.memory", Divisor: resource.MustParse(tc.divisor)},
			corev1.ResourceRequirements{Limits: corev1.ResourceList{corev1.ResourceMemory: resource.MustParse(tc.limit)}})
		expectProto(t, v, tc.want)
	}
}

func TestHugeRolloutIsNotDecoded(t *testing.T) {
	volumes := slices.Repeat([]any{map[string]any{}}, maxRolloutValues)
	spec := map[string]any{"template": map[string]any{"spec": map[string]any{"volumes": volumes}}}
	if r, err := decodeRollout(&unstructured.Unstructured{Object: map[string]any{"spec": spec}}); err == nil {
		t.Errorf("decoded %d volumes", len(r.Spec.Template.Spec.Volumes))
	}
}

func TestRolloutWithLongNamesIsRefused(t *testing.T) {
	long := strings.Repeat("x", 64)
	for name, container := range map[string]map[string]any{
		"container": {"name": long},
		"port":      {"name": "app", "ports": []any{map[string]any{"name": long}}},
		"protocol":  {"name": "app", "ports": []any{map[string]any{"protocol": long}}},
	} {
		spec := map[string]any{"template": map[string]any{"spec": map[string]any{"containers": []any{container}}}}
		var o object
		o.setController(&unstructured.Unstructured{Object: map[string]any{"spec": spec}})
		if o.checkSize() == nil || len(o.containers) > 0 {
			t.Errorf("a Rollout with a long %s is accepted", name)
		}
	}
}
