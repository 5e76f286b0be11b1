//go:build linux

package inventory

import (
	"cmp"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"trivet/cluster/catalog"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// rolloutHashLabel is Argo's counterpart of a Deployment's pod-template-hash.
const rolloutHashLabel = "rollouts-pod-template-hash"

// DescribePods implements [catalog.Authority].
func (v *Inventory) DescribePods(w *commandv1.WorkloadRow) (pods []*operatorv1.Pod) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	for _, o := range v.graph.sortedPodsOf(id{kind: w.GetKind(), namespace: w.GetNamespace(), name: fsm.ObjectName(w)}) {
		pod := catalog.DescribePod(o.pod)
		proto.Merge(pod, o.status)
		pods = append(pods, pod)
	}
	return pods
}

// ListOrphanServices implements [catalog.Authority].
func (v *Inventory) ListOrphanServices(visible func(namespace string) bool) (orphans []*operatorv1.Service) {
	namespaces := slices.DeleteFunc(v.HostNamespaces(), func(namespace string) bool { return !visible(namespace) })
	slices.Sort(namespaces)
	v.mu.RLock()
	defer v.mu.RUnlock()
	for _, namespace := range namespaces {
		for _, s := range sortByName(v.graph.services[namespace].UnsortedList()) {
			if !v.graph.hasCustomEndpoints(s) && len(v.graph.selected(s)) == 0 {
				orphans = append(orphans, &operatorv1.Service{Namespace: namespace, Name: s.name, Selector: strings.Join(s.selector, ",")})
			}
		}
	}
	return orphans
}

// statusOf returns the fields that only Kubernetes knows.
func statusOf(p *corev1.Pod) *operatorv1.Pod {
	out := &operatorv1.Pod{
		Created: toTimestamp(p.CreationTimestamp), StateSince: toTimestamp(p.CreationTimestamp),
		Revision: cmp.Or(
			p.Labels[appsv1.DefaultDeploymentUniqueLabelKey],
			p.Labels[rolloutHashLabel],
			p.Labels[appsv1.ControllerRevisionHashLabelKey],
		),
	}
	for _, c := range p.Status.Conditions {
		switch {
		case c.Type == corev1.PodReady:
			out.StateSince = toTimestamp(c.LastTransitionTime)
		case c.Type == corev1.PodScheduled && c.Status == corev1.ConditionFalse:
			out.WaitingReason = c.Reason
		}
	}
	for i, s := range slices.Concat(p.Status.InitContainerStatuses, p.Status.ContainerStatuses) {
		out.Restarts += uint32(s.RestartCount)
		// The reasons of a normal start give way to that of the container that holds it up.
		if s.State.Waiting != nil && slices.Contains([]string{"", "PodInitializing", "ContainerCreating"}, out.GetWaitingReason()) {
			out.WaitingReason = s.State.Waiting.Reason
		}
		exit := cmp.Or(s.State.Terminated, s.LastTerminationState.Terminated)
		isInit := i < len(p.Status.InitContainerStatuses)
		if exit == nil || (isInit && exit.ExitCode == 0) {
			continue
		}
		if out.GetLastExit() == nil || exit.FinishedAt.After(out.GetLastExit().GetTime().AsTime()) {
			out.LastExit = &operatorv1.ContainerExit{
				Container: s.Name,
				Reason:    exit.Reason,
				Code:      exit.ExitCode,
				Time:      toTimestamp(exit.FinishedAt),
			}
		}
	}
	return out
}

func toTimestamp(t metav1.Time) *timestamppb.Timestamp {
	if t.IsZero() {
		return nil
	}
	return timestamppb.New(t.Time)
}
