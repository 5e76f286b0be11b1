//go:build linux

package inventory

import (
	"context"

	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	networkingv1 "k8s.io/api/networking/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"

	"trivet/cluster/catalog"
	"trivet/cluster/kubernetes/feed"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/runtime/panics"
)

// A source is a watched resource.
type source struct {
	kind     string
	resource kubeapi.Resource
	// optional marks a resource that may be absent and that most requests do not need.
	optional bool
}

var sources = []source{
	{catalog.Pod, kubeapi.Pods, false},
	{catalog.Service, kubeapi.Services, false},
	{catalog.Deployment, appsv1.SchemeGroupVersion.WithResource("deployments"), false},
	{catalog.ReplicaSet, appsv1.SchemeGroupVersion.WithResource("replicasets"), false},
	{catalog.StatefulSet, appsv1.SchemeGroupVersion.WithResource("statefulsets"), false},
	{catalog.DaemonSet, appsv1.SchemeGroupVersion.WithResource("daemonsets"), false},
	{catalog.Job, batchv1.SchemeGroupVersion.WithResource("jobs"), false},
	{catalog.CronJob, batchv1.SchemeGroupVersion.WithResource("cronjobs"), false},
	{kindNode, kubeapi.Nodes, false},
	{kindEndpointSlice, discoveryv1.SchemeGroupVersion.WithResource("endpointslices"), false},
	{kindIngress, networkingv1.SchemeGroupVersion.WithResource("ingresses"), true},
	{kindServiceCIDR, networkingv1.SchemeGroupVersion.WithResource("servicecidrs"), true},
	{catalog.Rollout, kubeapi.Resource{Group: "argoproj.io", Version: "v1alpha1", Resource: "rollouts"}, true},
}

// Run follows the API server until ctx is done.
func (v *Inventory) Run(ctx context.Context) {
	wg, ctx := panics.WithContext(ctx)
	defer wg.Stop()
	for _, s := range sources {
		wg.Go(func() { v.newFeed(s).Run(ctx, v.cfg.Feeds) })
	}
	v.pingLoop(ctx)
}

func (v *Inventory) newFeed(s source) feed.Feed[object] {
	return feed.Feed[object]{
		Resource: s.resource,
		Trim:     func(from runtime.Object) *object { return trim(s.kind, from) },
		Update: func(name types.NamespacedName, o *object) {
			v.update(id{kind: s.kind, namespace: name.Namespace, name: name.Name}, o)
		},
		Replace: func(objects []*object) { v.replace(s.kind, objects) },
		Report: func(verb string, err error) {
			if s.optional && apierrors.IsNotFound(err) {
				v.replace(s.kind, nil)
				err = nil
			}
			v.setProblem(s.kind, explain(err, verb, s.resource))
		},
	}
}
