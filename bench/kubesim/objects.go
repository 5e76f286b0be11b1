//go:build linux

package kubesim

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/client-go/rest"

	"trivet/internal/kube/kubeapi"
)

// Prefix starts the names of simulated nodes and namespaces.
const Prefix = "sim-"

const (
	replicas                = 10
	deploymentsPerNamespace = 100
	workers                 = 16
)

var (
	namespaces      = corev1.SchemeGroupVersion.WithResource("namespaces")
	serviceAccounts = corev1.SchemeGroupVersion.WithResource("serviceaccounts")
	deployments     = appsv1.SchemeGroupVersion.WithResource("deployments")
	replicaSets     = appsv1.SchemeGroupVersion.WithResource("replicasets")
)

// Objects is a set of Nodes, and of running pods in Deployments with a Service each.
type Objects struct {
	Client      *kubeapi.Client
	Nodes, Pods int
	Progress    io.Writer

	added     int // Nodes without pods
	sets      []*appsv1.ReplicaSet
	podNames  []string
	addresses atomic.Uint32
}

func simName(i int) string { return fmt.Sprint(Prefix, i) }

func (o *Objects) namespaceCount() int { return (o.Pods-1)/(replicas*deploymentsPerNamespace) + 1 }

// forEach calls fn concurrently for the numbers below n, until it fails.
func forEach(ctx context.Context, n int, fn func(context.Context, int) error) error {
	g, running := errgroup.WithContext(ctx)
	g.SetLimit(workers)
	for i := 0; i < n && running.Err() == nil; i++ {
		g.Go(func() error { return fn(running, i) })
	}
	return errors.Join(g.Wait(), ctx.Err())
}

// AddNodes creates Nodes until there are total. The pods stay on the first o.Nodes.
func (o *Objects) AddNodes(ctx context.Context, total int) error {
	first := o.Nodes + o.added
	o.added = total - o.Nodes
	return forEach(ctx, total-first, func(ctx context.Context, i int) error { return o.createNode(ctx, first+i) })
}

// Create creates the objects.
func (o *Objects) Create(ctx context.Context) error {
	o.sets, o.podNames = make([]*appsv1.ReplicaSet, (o.Pods-1)/replicas+1), make([]string, o.Pods)
	for _, step := range []struct {
		kind   string
		n      int
		create func(context.Context, int) error
	}{
		{"nodes", o.Nodes, o.createNode},
		{"namespaces", o.namespaceCount(), o.createNamespace},
		{"deployments", len(o.sets), o.createDeployment},
		{"pods", o.Pods, o.createPod},
	} {
		if err := forEach(ctx, step.n, func(ctx context.Context, i int) error {
			if i%2500 == 0 {
				fmt.Fprintf(o.Progress, "creating %s: %d of %d\n", step.kind, i, step.n)
			}
			return step.create(ctx, i)
		}); err != nil {
			return err
		}
	}
	return nil
}

func (o *Objects) createNode(ctx context.Context, i int) error {
	// trivet would forget a node that its DaemonSet does not select as soon as that disconnects.
	labels := map[string]string{corev1.LabelOSStable: "linux", corev1.LabelArchStable: "amd64"}
	return o.Client.Create(ctx, kubeapi.Nodes, "", &corev1.Node{
		ObjectMeta: metav1.ObjectMeta{Name: simName(i), Labels: labels},
		Spec:       corev1.NodeSpec{PodCIDR: fmt.Sprintf("100.%d.%d.0/24", 64+i/256, i%256)},
		Status:     corev1.NodeStatus{Conditions: []corev1.NodeCondition{{Type: corev1.NodeReady, Status: corev1.ConditionTrue}}},
	})
}

func (o *Objects) createNamespace(ctx context.Context, i int) error {
	if err := o.Client.Create(ctx, namespaces, "", &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: simName(i)}}); err != nil {
		return err
	}
	return o.Client.Create(ctx, serviceAccounts, simName(i), &corev1.ServiceAccount{ObjectMeta: metav1.ObjectMeta{Name: "default"}})
}

func (o *Objects) createDeployment(ctx context.Context, i int) error {
	namespace, name := simName(i/deploymentsPerNamespace), fmt.Sprint("app-", i)
	labels := map[string]string{"app": name}
	probe := corev1.ProbeHandler{HTTPGet: &corev1.HTTPGetAction{Path: "/healthz", Port: intstr.FromString("http")}}
	app := corev1.Container{
		Name: "app", Image: "example.com/app:1", Ports: []corev1.ContainerPort{{Name: "http", ContainerPort: 8080}},
		Env:            []corev1.EnvVar{{Name: "DATABASE_URL", Value: "postgres://db/" + name}},
		ReadinessProbe: &corev1.Probe{ProbeHandler: probe},
	}
	d := &appsv1.Deployment{ObjectMeta: metav1.ObjectMeta{Name: name}, Spec: appsv1.DeploymentSpec{
		Replicas: new(int32(replicas)), Selector: &metav1.LabelSelector{MatchLabels: labels},
		Template: corev1.PodTemplateSpec{
			ObjectMeta: metav1.ObjectMeta{Labels: labels},
			Spec:       corev1.PodSpec{Containers: []corev1.Container{app}},
		},
	}}
	if err := o.Client.Create(ctx, deployments, namespace, d); err != nil {
		return err
	}
	o.sets[i] = &appsv1.ReplicaSet{
		ObjectMeta: ownedBy(d, "Deployment", labels),
		Spec:       appsv1.ReplicaSetSpec{Replicas: d.Spec.Replicas, Selector: d.Spec.Selector, Template: d.Spec.Template},
	}
	service := &corev1.Service{
		// The label hides the Service from kube-proxy.
		ObjectMeta: metav1.ObjectMeta{Name: name, Labels: map[string]string{"service.kubernetes.io/service-proxy-name": "none"}},
		Spec:       corev1.ServiceSpec{Selector: labels, Ports: []corev1.ServicePort{{Port: 80, TargetPort: intstr.FromString("http")}}},
	}
	return errors.Join(o.Client.Create(ctx, replicaSets, namespace, o.sets[i]), o.Client.Create(ctx, kubeapi.Services, namespace, service))
}

func ownedBy(owner metav1.Object, kind string, labels map[string]string) metav1.ObjectMeta {
	return metav1.ObjectMeta{
		GenerateName: owner.GetName() + "-", Labels: labels,
		OwnerReferences: []metav1.OwnerReference{*metav1.NewControllerRef(owner, appsv1.SchemeGroupVersion.WithKind(kind))},
	}
}

// createPod takes two writes, because the API server ignores the status of a new pod.
func (o *Objects) createPod(ctx context.Context, i int) error {
	set := o.sets[i/replicas]
	pod := &corev1.Pod{ObjectMeta: ownedBy(set, "ReplicaSet", set.Labels), Spec: *set.Spec.Template.Spec.DeepCopy()}
	pod.Spec.NodeName = simName(i % o.Nodes)
	if err := o.Client.Create(ctx, kubeapi.Pods, set.Namespace, pod); err != nil {
		return err
	}
	n := o.addresses.Add(1)
	o.podNames[i], pod.ManagedFields = pod.Name, nil
	pod.Status.Phase, pod.Status.PodIP = corev1.PodRunning, fmt.Sprintf("100.%d.%d.%d", 64+n>>16, byte(n>>8), byte(n))
	pod.Status.Conditions = []corev1.PodCondition{{Type: corev1.PodReady, Status: corev1.ConditionTrue}}
	pod.Status.ContainerStatuses = []corev1.ContainerStatus{{
		Name: "app", Ready: true, ContainerID: fmt.Sprintf("containerd://%064x", n),
		State: corev1.ContainerState{Running: &corev1.ContainerStateRunning{StartedAt: metav1.Now()}},
	}}
	return o.Client.Update(ctx, kubeapi.Pods, set.Namespace, pod.Name, pod, "status")
}

// Churn replaces pods until ctx is done, and returns the achieved changes per second. A
// replacement is three changes: a deletion, a creation and a status update.
func (o *Objects) Churn(ctx context.Context, changesPerSecond int) (float64, error) {
	const changesPerPod = 3
	limiter, start := rate.NewLimiter(rate.Limit(changesPerSecond)/changesPerPod, 1), time.Now()
	var replaced atomic.Int64
	for {
		order := rand.Perm(o.Pods)
		err := forEach(ctx, o.Pods, func(ctx context.Context, n int) error {
			if err := limiter.Wait(ctx); err != nil {
				return err
			}
			err := o.replacePod(ctx, order[n])
			if err == nil {
				replaced.Add(1)
			}
			return err
		})
		if ctx.Err() != nil {
			return float64(changesPerPod*replaced.Load()) / time.Since(start).Seconds(), nil
		}
		if err != nil {
			return 0, err
		}
	}
}

func (o *Objects) replacePod(ctx context.Context, i int) error {
	if err := o.deletion(kubeapi.Pods).Namespace(o.sets[i/replicas].Namespace).Name(o.podNames[i]).Do(ctx).Error(); err != nil {
		return err
	}
	return o.createPod(ctx, i)
}

// Delete deletes the nodes and pods, and leaves the rest to the namespace controller.
func (o *Objects) Delete(ctx context.Context) error {
	return errors.Join(
		forEach(ctx, o.Nodes+o.added, func(ctx context.Context, i int) error {
			return o.deletion(kubeapi.Nodes).Name(simName(i)).Do(ctx).Error()
		}),
		forEach(ctx, o.namespaceCount(), func(ctx context.Context, i int) error {
			return errors.Join(
				o.deletion(namespaces).Name(simName(i)).Do(ctx).Error(),
				o.deletion(kubeapi.Pods).Namespace(simName(i)).Do(ctx).Error(),
			)
		}))
}

// deletion returns a request that does not wait for a kubelet.
func (o *Objects) deletion(r kubeapi.Resource) *rest.Request {
	return o.Client.REST(r).Delete().Resource(r.Resource).Param("gracePeriodSeconds", "0")
}
