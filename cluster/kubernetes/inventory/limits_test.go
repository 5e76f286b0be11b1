//go:build linux

package inventory

import (
	"fmt"
	"strings"
	"testing"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	kruntime "k8s.io/apimachinery/pkg/runtime"
	"k8s.io/utils/ptr"

	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/errs"
)

func (fx *fixture) store(kind string, obj kruntime.Object) {
	o := trim(kind, obj)
	fx.inv.update(o.id, o)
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
	p.Spec.Containers[0].LivenessProbe = &corev1.Probe{ProbeHandler: corev1.ProbeHandler{
		Exec: &corev1.ExecAction{Command: []string{strings.Repeat(string(filler), size)}},
	}}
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

func TestLargeSpecsAreComplete(t *testing.T) {
	for name, edit := range map[string]func(*corev1.Pod){
		"many mounts": withMounts(200), "many variables": withFields(1000, 1000), "many ports": withPorts(3000),
	} {
		t.Run(name, func(t *testing.T) {
			fx, pod := newFixture(t), newPod("web")
			edit(pod)
			fx.store(catalog.Pod, pod)
			fx.store(catalog.Deployment, &appsv1.Deployment{ObjectMeta: pod.ObjectMeta, Spec: appsv1.DeploymentSpec{
				Replicas: ptr.To[int32](0), Template: corev1.PodTemplateSpec{ObjectMeta: pod.ObjectMeta, Spec: pod.Spec},
			}})
			declared, app := fx.inv.Declared(fx.find("deploy/web"), nil)[0], pod.Spec.Containers[0]
			ports := fx.find("pod/web").GetKubernetes().GetContainers()[0].GetPorts()
			got := fmt.Sprint(len(declared.GetVariables()), len(declared.GetVolumes()), len(ports))
			fx.expect("variables, volumes and ports", got, fmt.Sprint(len(app.Env), len(app.VolumeMounts), len(app.Ports)))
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

// newForeignPod returns a pod of the workload "web" of a kind that is not watched.
func newForeignPod(name, kind string) *corev1.Pod {
	pod := newPod(name)
	pod.OwnerReferences = []metav1.OwnerReference{{APIVersion: "x/v1", Kind: kind, Name: "web", Controller: ptr.To(true)}}
	return pod
}

func TestEveryWorkloadOfALargeNamespaceIsComplete(t *testing.T) {
	const workloads, servicePorts = 200, 3000
	fx, labels := newFixture(t), newPod("").Labels
	fx.store(catalog.Service, newService("shop", "wide", labels, servicePorts))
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
	fx.expect("ports", ports, fmt.Sprint(workloads*servicePorts))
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

func TestEveryNamesakeIsListed(t *testing.T) {
	fx := newFixture(t)
	fx.store(catalog.Pod, newForeignPod("a", "X"))
	fx.store(catalog.Pod, newForeignPod("b", "Y"))
	var found []string
	for _, key := range fx.inv.List("shop") {
		row, _ := fx.inv.Get(key.Namespace, key.Name)
		found = append(found, describe(row))
	}
	fx.expect("workloads", found, "[X web:x a Y web:y b]")
}
