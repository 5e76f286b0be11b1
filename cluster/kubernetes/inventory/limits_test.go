//go:build linux

package inventory

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	kruntime "k8s.io/apimachinery/pkg/runtime"
	"k8s.io/utils/ptr"

	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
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

func TestObjectsDoNotMultiply(t *testing.T) {
	const n = 1000
	fx := newFixture(t)
	name := func(i int) string { return fmt.Sprint("a-service-of-web-", i) }
	for i := range n {
		fx.store(catalog.Service, &corev1.Service{
			ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: name(i)}, Spec: corev1.ServiceSpec{Selector: map[string]string{"app": "web"}},
		})
	}
	for i := range n {
		fx.store(catalog.Pod, newForeignPod(fmt.Sprint("web-", i), "X"))
	}
	fx.expectTooLarge("web", "pods, Services and Ingresses")

	// Finding the workloads behind this Ingress would visit each pod for each Service.
	changes := fx.inv.Watch(catalog.Topic{Namespace: "shop"})
	defer changes.Close()
	ingress := &networkingv1.Ingress{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "in"}}
	ingress.Spec.Rules = repeat(n, func(i int) (r networkingv1.IngressRule) {
		r.HTTP = &networkingv1.HTTPIngressRuleValue{Paths: []networkingv1.HTTPIngressPath{
			{Backend: networkingv1.IngressBackend{Service: &networkingv1.IngressServiceBackend{Name: name(i)}}},
		}}
		return r
	})
	ingress.Status.LoadBalancer.Ingress = repeat(n, func(i int) networkingv1.IngressLoadBalancerIngress {
		return networkingv1.IngressLoadBalancerIngress{Hostname: name(i)}
	})
	if cost := allocatedBy(func() { trim(kindIngress, ingress) }); cost > 64*ingress.Size() {
		t.Errorf("an Ingress of %d bytes allocated %d", ingress.Size(), cost)
	}
	fx.store(kindIngress, ingress)
	awaitWholeNamespace(t, changes)
}

// awaitWholeNamespace waits until all of the namespace "shop", and nothing else, is announced.
func awaitWholeNamespace(t *testing.T, changes *catalog.Subscription) {
	t.Helper()
	for range changes.Changed() {
		keys, all := changes.Take()
		if all {
			t.Fatal("an update invalidated every namespace")
		}
		if slices.Contains(keys, catalog.Key{Namespace: "shop"}) {
			return
		}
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

func TestHostsDoNotMultiplyPortsWithPods(t *testing.T) {
	const ports, pods = 20_000, 100
	fx, service := newFixture(t), newService("shop", "db", nil, ports)
	for i := range service.Spec.Ports {
		service.Spec.Ports[i].Protocol = corev1.ProtocolSCTP // these count toward no other limit
	}
	fx.store(catalog.Service, service)
	for i := range pods {
		pod := newPod(fmt.Sprint("db-", i))
		pod.Spec.Hostname, pod.Spec.Subdomain = pod.Name, "db"
		fx.store(catalog.Pod, pod)
	}
	var list catalog.HostList
	fx.inv.AddHosts(&list, "shop")
	if n := len(list.Hosts); n < 2 || n*ports*comparisonBytes > maxHostBytes || len(list.Incomplete) != 1 {
		t.Errorf("listed %d hosts, and %q as incomplete", n, list.Incomplete)
	}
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

func TestListingHasABudgetForEachNamespace(t *testing.T) {
	const workloads = 200
	fx, labels := newFixture(t), newPod("").Labels
	fx.store(catalog.Service, newService("shop", "wide", labels, maxPorts))
	for i := range workloads {
		fx.store(catalog.Deployment, newDeployment("shop", fmt.Sprint("web-", i), labels))
	}
	fx.store(catalog.Service, newService("tools", "web", labels, 1))
	fx.store(catalog.Deployment, newDeployment("tools", "web", labels))
	listing, rows := catalog.NewListing(t.Context(), fx.inv, func(string) bool { return true }), map[catalog.Key]*commandv1.WorkloadRow{}
	get := func(keys ...catalog.Key) (ports, failed int) {
		for _, key := range keys {
			rows[key], _ = listing.Get(key)
		}
		for _, row := range rows {
			for _, s := range row.GetKubernetes().GetServices() {
				ports += len(s.GetPorts())
			}
			if row.GetKubernetes().GetState() == commandv1.WorkloadState_WORKLOAD_STATE_FAILURE {
				failed++
			}
		}
		return ports, failed
	}
	keys := listing.Stale(nil, true)
	ports, failed := get(keys...)
	if len(rows) != workloads+1 || ports > workloads*maxPorts/3 || failed == 0 {
		t.Errorf("listed %d workloads with %d ports, of which %d failed", len(rows), ports, failed)
	}
	fx.expect("Services in another namespace", len(rows[catalog.Key{Namespace: "tools", Name: "web"}].GetKubernetes().GetServices()), "1")
	again, _ := get(keys...)
	fx.expect("ports after reading each workload again", again, fmt.Sprint(ports))

	fx.store(catalog.Service, newService("shop", "wide", labels, 1))
	ports, failed = get(listing.Stale(keys[:1], false)...)
	fx.expect("ports and failures once all fit", fmt.Sprint(ports, failed), fmt.Sprint(workloads+1, 0))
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

func TestRepeatedUpdatesCostOnlyTheirNamespace(t *testing.T) {
	const services, workloads, edits = 100, 420, 50
	synctest.Test(t, func(t *testing.T) {
		fx, labels := newFixture(t), make(map[string]string)
		for i := range 100 {
			labels[fmt.Sprint("label-", i)] = "x"
		}
		ingress := &networkingv1.Ingress{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "in"}}
		for i := range services {
			fx.store(catalog.Service, newService("shop", fmt.Sprint("s", i), labels, 1))
			backend := networkingv1.IngressBackend{Service: &networkingv1.IngressServiceBackend{Name: fmt.Sprint("s", i)}}
			ingress.Spec.Rules = append(ingress.Spec.Rules, networkingv1.IngressRule{IngressRuleValue: networkingv1.IngressRuleValue{
				HTTP: &networkingv1.HTTPIngressRuleValue{Paths: []networkingv1.HTTPIngressPath{{Backend: backend}}},
			}})
		}
		for i := range workloads {
			fx.store(catalog.Deployment, newDeployment("shop", fmt.Sprint("web-", i), labels))
		}
		time.Sleep(time.Second)
		changes, o := fx.inv.Watch(catalog.Topic{}), trim(kindIngress, ingress)
		defer changes.Close()
		// A walk allocates for each Service that it visits.
		cost := allocatedBy(func() {
			for range edits {
				edited := *o
				fx.inv.update(o.id, &edited)
			}
		})
		if cost > edits*(4<<10) {
			t.Errorf("%d edits allocated %d bytes", edits, cost)
		}
		fx.store(catalog.Deployment, newDeployment("tools", "web", nil))
		keys, _ := changes.Take()
		fx.expect("another namespace is announced at once", slices.Contains(keys, catalog.Key{Namespace: "tools", Name: "web"}), "true")
		awaitWholeNamespace(t, changes)
	})
}

func TestUnchangedRoutedWorkloadsAreNotAssembled(t *testing.T) {
	fx := newFixture(t)
	fx.store(catalog.Pod, newPod("web"))
	fx.mirror.refreshRouted(time.Now())
	first := fx.mirror.routed["shop"]["web"]
	fx.put("Pod", "other", "namespace: data", "")
	fx.mirror.refreshRouted(time.Now())
	fx.expect("kept", first != nil && fx.mirror.routed["shop"]["web"] == first, "true")
}

// Busy namespaces announce their changes on a timer, so the test needs a bubble's clock.
func TestAssemblyOfRoutedWorkloadsIsPaced(t *testing.T) { synctest.Test(t, testPacedAssembly) }

func testPacedAssembly(t *testing.T) {
	const sweeps = 24
	fx, assemblies := newFixture(t), 0
	sweepAfter := func(d time.Duration) {
		time.Sleep(d)
		synctest.Wait()
		fx.mirror.refreshRouted(time.Now())
	}
	// Each of these workloads is compared with each Service, and none matches.
	for i := range 1100 {
		fx.store(catalog.Pod, newPod(fmt.Sprint("web-", i)))
		fx.store(catalog.Service, newService("shop", fmt.Sprint("s", i), map[string]string{"a": "none", "app": "web"}, 1))
	}
	var last *routedRow
	for range sweeps {
		fx.store(catalog.Pod, newPod("web-0"))
		sweepAfter(sweepInterval)
		row := fx.mirror.routed["shop"]["web-0"]
		if row == nil {
			t.Fatal("the rows were dropped")
		}
		if row != last {
			assemblies++
		}
		last = row
	}
	if assemblies > sweeps/3 {
		t.Errorf("%d sweeps assembled the namespace %d times", sweeps, assemblies)
	}
	fx.store(catalog.Pod, newPod("added"))
	fx.put("Pod", "web", `namespace: data, annotations: {trivet.dev/routed-ports: "80"}, `, running("10.0.0.1", ""))
	sweepAfter(0)
	fx.expect("rows of another namespace", len(fx.mirror.routed["data"]), "1")
	sweepAfter(2 * assemblyPeriod)
	fx.expect("caught up", fx.mirror.routed["shop"]["added"] != nil, "true")
}

func TestChangingAnnotatedPodsStayWithinLimits(t *testing.T) {
	const pods, size, sweeps = 8, maxRoutedBytes / 5, 12
	for name, change := range map[string]func(fx *fixture, round, i int){
		"grow": func(fx *fixture, round, i int) {
			fx.store(catalog.Pod, newPaddedPod(fmt.Sprint("web-", i), rune('A'+round), min(round, 1)*size))
		},
		"rotate": func(fx *fixture, round, i int) {
			fx.inv.update(id{catalog.Pod, "shop", fmt.Sprintf("web-%d-%d", 99-round/2, i)}, nil)
			fx.store(catalog.Pod, newPaddedPod(fmt.Sprintf("web-%d-%d", 98-round/2, i), 'x', size))
		},
	} {
		t.Run(name, func(t *testing.T) {
			fx, start, peak := newFixture(t), time.Now(), 0
			for round := range sweeps {
				for i := range pods {
					change(fx, round, i)
				}
				now := start.Add(time.Duration(round) * sweepInterval)
				fx.mirror.syncRows(t.Context(), now, fx.mirror.listStored(nil, true))
				fx.mirror.sweep(t.Context(), now)
				stored := 0
				for row := range fx.Root().Workloads {
					stored += proto.Size(row)
				}
				peak = max(peak, stored)
			}
			if peak > maxRoutedBytes || peak < maxRoutedBytes/2 {
				t.Errorf("stored up to %d bytes, want most of %d", peak, maxRoutedBytes)
			}
			perSecond := int(fx.Root().WriteBytesPerTenant())
			if limit := perSecond + sweeps*perSecond/16 + size; fx.written > limit {
				t.Errorf("wrote %d bytes, want at most %d", fx.written, limit)
			}
		})
	}
}

func TestUpdatesOfANamespaceArePaced(t *testing.T) {
	const size = 200 << 10
	fx, now := newFixture(t), time.Now()
	storedPod := func(namespace string) *commandv1.Pod {
		row, _ := fx.Root().Workload(namespace, "web")
		return row.GetPods()[0]
	}
	other := newPod("web")
	other.Namespace = "data"
	fx.store(catalog.Pod, other)
	fx.store(catalog.Pod, newPod("web"))
	row, _ := fx.inv.Get("data", "web")
	fx.must(fx.inv.Hold(t.Context(), fx.hold("web"), row))
	for i := range 20 {
		fx.store(catalog.Pod, newPaddedPod("web", rune('a'+i), size))
		other.Status.PodIP = fmt.Sprint("10.0.0.", i)
		fx.store(catalog.Pod, other)
		fx.mirror.syncRows(t.Context(), now, fx.mirror.listStored(nil, true))
	}
	if limit := int(fx.Root().WriteBytesPerTenant()) + size; fx.written > limit {
		t.Errorf("wrote %d bytes at once, want at most %d", fx.written, limit)
	}
	fx.expect("address in another namespace", storedPod("data").GetIp(), other.Status.PodIP)
	fx.mirror.leading = true
	fx.mirror.sweep(t.Context(), now.Add(sweepInterval))
	fx.expect("caught up", proto.Equal(storedPod("shop"), fx.find("web").GetPods()[0]), "true")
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
