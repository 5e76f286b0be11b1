//go:build linux

package rollout

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"

	"trivet/cluster/kubernetes/feed"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
)

const checkInterval, deleteTimeout = 2 * time.Second, 30 * time.Second

// A pod is one of trivet's servers or node pods that is not terminating.
type pod struct {
	name, image, revision           string
	node                            string // where a node pod runs or should run; empty for a server
	ready, restarted, unschedulable bool
}

// Run makes room for the new node pods in trivet's namespace until ctx is done.
func Run(ctx context.Context, client *kubeapi.Client, feeds *feed.Client, namespace string, isLeader func() bool, log *slog.Logger) {
	pods := &podCache{byName: map[string]*pod{}}
	wg, ctx := panics.WithContext(ctx)
	defer wg.Stop()
	watch := feed.Feed[pod]{Resource: kubeapi.Pods, Namespace: namespace, Trim: trim, Update: pods.update, Replace: pods.replace}
	wg.Go(func() { watch.Run(ctx, feeds) })
	vacated := vacatedNodes{}
	for retry.Sleep(ctx, checkInterval) == nil {
		if !isLeader() {
			continue
		}
		all := pods.list()
		for _, old := range findBlocking(all) {
			if !vacated.mayAdd(old, all) {
				continue
			}
			log.Info("deleting a node pod, because its successor does not fit beside it", "pod", old.name, "node", old.node)
			err := client.REST(kubeapi.Pods).Delete().Namespace(namespace).Resource(kubeapi.Pods.Resource).Name(old.name).
				Timeout(deleteTimeout).Do(ctx).Error()
			if err == nil {
				vacated[old.node] = old
			} else if ctx.Err() == nil {
				log.Warn("failed to delete the node pod; retrying", "pod", old.name, "err", err)
			}
		}
	}
}

// A podCache holds the pods that a feed has reported. It is safe for concurrent use.
type podCache struct {
	mu     sync.Mutex
	byName map[string]*pod // guarded by mu
}

// update stores a pod, or forgets it if p is nil.
func (c *podCache) update(name types.NamespacedName, p *pod) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.byName, name.Name)
	if p != nil {
		c.byName[p.name] = p
	}
}

func (c *podCache) replace(all []*pod) {
	c.mu.Lock()
	defer c.mu.Unlock()
	clear(c.byName)
	for _, p := range all {
		c.byName[p.name] = p
	}
}

func (c *podCache) list() []*pod {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Values(c.byName))
}

// vacatedNodes holds, by node, the last pod that this server has deleted there.
type vacatedNodes map[string]*pod

// mayAdd reports whether old may be deleted too. A successor can stay pending or unready even
// with the room, so the rollout risks one node at first, and one more for each that has recovered.
func (v vacatedNodes) mayAdd(old *pod, pods []*pod) bool {
	if last := v[old.node]; last != nil && last.name == old.name {
		return false // the watch has not reported the deletion yet
	}
	budget := 1
	for node, deleted := range v {
		onNode := func(p *pod) bool { return p.node == node }
		recovered := slices.ContainsFunc(pods, func(p *pod) bool { return onNode(p) && p.name != deleted.name && p.ready })
		switch {
		case deleted.revision != old.revision, !slices.ContainsFunc(pods, onNode):
			// It belongs to an earlier rollout, or the node has left the cluster.
		case recovered:
			budget++
		default:
			budget--
		}
	}
	return budget > 0
}

// findBlocking returns the node pods that take the room of a successor that is likely to work.
func findBlocking(pods []*pod) (blocking []*pod) {
	for _, next := range pods {
		if next.node == "" || !next.unschedulable {
			continue
		}
		old := slices.IndexFunc(pods, func(p *pod) bool { return p.node == next.node && !p.unschedulable && p.revision != next.revision })
		if old >= 0 && isLikelyToWork(next, pods) {
			blocking = append(blocking, pods[old])
		}
	}
	return blocking
}

// isLikelyToWork keeps a broken upgrade from removing trivet from one full node after another.
func isLikelyToWork(next *pod, pods []*pod) bool {
	var imageWorks, revisionCrashes bool
	for _, p := range pods {
		if p.revision == next.revision && p.ready {
			return true
		}
		// If all nodes are full, only a server can show that the image works.
		imageWorks = imageWorks || (p.image == next.image && p.ready)
		revisionCrashes = revisionCrashes || (p.revision == next.revision && p.restarted)
	}
	return imageWorks && !revisionCrashes
}

func trim(o runtime.Object) *pod {
	in := o.(*corev1.Pod)
	component := in.Labels["app.kubernetes.io/component"]
	// An injected sidecar may come before trivet's container.
	own := slices.IndexFunc(in.Spec.Containers, func(c corev1.Container) bool { return c.Name == component })
	if own < 0 || in.DeletionTimestamp != nil {
		return nil
	}
	p := &pod{name: in.Name, image: in.Spec.Containers[own].Image, revision: in.Labels[appsv1.ControllerRevisionHashLabelKey]}
	p.restarted = slices.ContainsFunc(in.Status.ContainerStatuses, func(s corev1.ContainerStatus) bool { return s.RestartCount > 0 })
	for _, c := range in.Status.Conditions {
		p.ready = p.ready || (c.Type == corev1.PodReady && c.Status == corev1.ConditionTrue)
		p.unschedulable = p.unschedulable || c.Reason == corev1.PodReasonUnschedulable
	}
	if in.Spec.ServiceAccountName == "trivet-node" {
		p.node = findTarget(in.Spec.Affinity)
	}
	return p
}

// findTarget returns the node to which a DaemonSet has tied its pod.
func findTarget(a *corev1.Affinity) string {
	if a == nil || a.NodeAffinity == nil || a.NodeAffinity.RequiredDuringSchedulingIgnoredDuringExecution == nil {
		return ""
	}
	for _, term := range a.NodeAffinity.RequiredDuringSchedulingIgnoredDuringExecution.NodeSelectorTerms {
		for _, field := range term.MatchFields {
			if field.Operator == corev1.NodeSelectorOpIn && len(field.Values) == 1 {
				return field.Values[0]
			}
		}
	}
	return ""
}
