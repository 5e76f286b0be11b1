package inventory

import (
	"context"
	"sync"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	networkingv1 "k8s.io/api/networking/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/apimachinery/pkg/apis/meta/internalversion"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	kwait "k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/tools/cache"
	"k8s.io/klog/v2"

	"trivet/cluster/catalog"
	"trivet/internal/kube"
)

const (
	// maxRetryDelay bounds the time to notice a new CRD, a new RBAC rule or a recovered API server.
	maxRetryDelay = 5 * time.Second
	// pageSize bounds the untrimmed objects in memory. It is kubectl's chunk size.
	pageSize = 500
	// pageTimeout is the API server's default request timeout.
	pageTimeout = time.Minute
)

// A source is a watched resource.
type source struct {
	kind     string
	resource kube.Resource
	// optional marks a resource that may be absent and that most requests do not need.
	optional bool
}

var sources = []source{
	{catalog.Pod, kube.Pods, false},
	{catalog.Service, kube.Services, false},
	{catalog.Deployment, appsv1.SchemeGroupVersion.WithResource("deployments"), false},
	{catalog.ReplicaSet, appsv1.SchemeGroupVersion.WithResource("replicasets"), false},
	{catalog.StatefulSet, appsv1.SchemeGroupVersion.WithResource("statefulsets"), false},
	{catalog.DaemonSet, appsv1.SchemeGroupVersion.WithResource("daemonsets"), false},
	{catalog.Job, batchv1.SchemeGroupVersion.WithResource("jobs"), false},
	{catalog.CronJob, batchv1.SchemeGroupVersion.WithResource("cronjobs"), false},
	{kindNode, kube.Nodes, false},
	{kindEndpointSlice, discoveryv1.SchemeGroupVersion.WithResource("endpointslices"), false},
	{kindIngress, networkingv1.SchemeGroupVersion.WithResource("ingresses"), true},
	{kindServiceCIDR, networkingv1.SchemeGroupVersion.WithResource("servicecidrs"), true},
	{catalog.Rollout, kube.Resource{Group: "argoproj.io", Version: "v1alpha1", Resource: "rollouts"}, true},
}

// Run follows the API server until ctx is done.
func (v *Inventory) Run(ctx context.Context) {
	ctx = klog.NewContext(ctx, klog.Logger{}) // setProblem logs each failure once
	var wg sync.WaitGroup
	defer wg.Wait()
	for _, s := range sources {
		f := &feed{source: s, inventory: v, api: v.listWatch(s.resource)}
		wg.Go(func() { f.run(ctx) })
	}
	v.pingLoop(ctx)
}

func (v *Inventory) listWatch(r kube.Resource) *cache.ListWatch {
	if client := v.cfg.Client.REST(r); client != nil {
		return cache.NewFilteredListWatchFromClient(client, r.Resource, metav1.NamespaceAll, func(*metav1.ListOptions) {})
	}
	client := v.dynamic.Resource(r)
	return &cache.ListWatch{
		ListWithContextFunc:  func(ctx context.Context, o metav1.ListOptions) (runtime.Object, error) { return client.List(ctx, o) },
		WatchFuncWithContext: client.Watch,
	}
}

// A feed copies one resource into the inventory. It is the store of a reflector.
type feed struct {
	source
	inventory *Inventory
	api       *cache.ListWatch
}

func (f *feed) run(ctx context.Context) {
	lw := cache.ToListWatcherWithWatchListSemantics(&cache.ListWatch{ListWithContextFunc: f.listPage, WatchFuncWithContext: f.openWatch}, f)
	cache.NewReflectorWithOptions(lw, nil, f, cache.ReflectorOptions{
		Name:    f.resource.Resource,
		Backoff: &kwait.Backoff{Duration: time.Second / 2, Factor: 2, Jitter: 0.2, Steps: 8, Cap: maxRetryDelay},
	}).RunWithContext(ctx)
}

// IsWatchListSemanticsUnSupported selects paged lists, which every API server supports.
func (*feed) IsWatchListSemanticsUnSupported() bool { return true }

// A listed carries a trimmed object through the reflector, which calls none of its methods.
type listed struct {
	runtime.Object
	trimmed *object
}

// listPage trims each page at once. An informer's transform would run only after the
// whole list is in memory.
func (f *feed) listPage(ctx context.Context, opts metav1.ListOptions) (runtime.Object, error) {
	ctx, cancel := context.WithTimeout(ctx, pageTimeout)
	defer cancel()
	// With a resource version, the API server may ignore the limit or return stale objects.
	page, err := f.api.ListWithContext(ctx, metav1.ListOptions{Limit: pageSize, Continue: opts.Continue})
	if err != nil {
		f.report("list", err)
		return nil, err
	}
	m, err := meta.ListAccessor(page)
	if err != nil {
		return nil, err
	}
	out := &internalversion.List{ListMeta: metav1.ListMeta{ResourceVersion: m.GetResourceVersion(), Continue: m.GetContinue()}}
	return out, meta.EachListItem(page, func(item runtime.Object) error {
		if o := trim(f.kind, item); o != nil {
			out.Items = append(out.Items, &listed{trimmed: o})
		}
		return nil
	})
}

func (f *feed) openWatch(ctx context.Context, opts metav1.ListOptions) (watch.Interface, error) {
	w, err := f.api.WatchWithContext(ctx, opts)
	f.report("watch", err)
	return w, err
}

func (f *feed) report(verb string, err error) {
	if f.optional && apierrors.IsNotFound(err) {
		f.inventory.replace(f.kind, nil)
		err = nil
	}
	f.inventory.setProblem(f.kind, explain(err, verb, f.resource))
}

// Add implements [cache.ReflectorStore].
func (f *feed) Add(item any) error { return f.Update(item) }

// Update implements [cache.ReflectorStore].
func (f *feed) Update(item any) error {
	f.inventory.update(f.idOf(item), trim(f.kind, item.(runtime.Object)))
	return nil
}

// Delete implements [cache.ReflectorStore].
func (f *feed) Delete(item any) error {
	f.inventory.update(f.idOf(item), nil)
	return nil
}

// Replace implements [cache.ReflectorStore].
func (f *feed) Replace(items []any, _ string) error {
	objects := make([]*object, len(items))
	for i, item := range items {
		objects[i] = item.(*listed).trimmed
	}
	f.inventory.replace(f.kind, objects)
	return nil
}

// Resync implements [cache.ReflectorStore].
func (*feed) Resync() error { return nil }

func (f *feed) idOf(item any) id {
	m := item.(metav1.Object)
	return id{f.kind, m.GetNamespace(), m.GetName()}
}
