//go:build linux

package inventory

import (
	"encoding/json"
	"slices"
	"strconv"

	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/utils/ptr"

	commandv1 "trivet/proto/trivet/command/v1"
)

// A rollout has the fields of an Argo Rollout that trivet reads.
type rollout struct {
	Spec struct {
		Replicas    *int32
		Template    corev1.PodTemplateSpec
		WorkloadRef *struct{ Kind, Name string }
	}
	Status struct{ Phase string }
}

func (o *object) setController(from runtime.Object) {
	var template *corev1.PodTemplateSpec
	var settled, failed bool
	var completion *batchv1.CompletionMode
	switch c := from.(type) {
	case *appsv1.Deployment:
		template, o.desired = &c.Spec.Template, ptr.Deref(c.Spec.Replicas, 1)
		// Until the controller has observed the latest generation, the status describes an older
		// spec.
		settled = c.Status.ObservedGeneration >= c.Generation &&
			c.Status.UpdatedReplicas == c.Status.Replicas &&
			c.Status.AvailableReplicas >= o.desired
		failed = slices.ContainsFunc(c.Status.Conditions, func(c appsv1.DeploymentCondition) bool {
			cannotCreate := c.Type == appsv1.DeploymentReplicaFailure && c.Status == corev1.ConditionTrue
			stalled := c.Type == appsv1.DeploymentProgressing && c.Status == corev1.ConditionFalse
			return cannotCreate || stalled
		})
	case *appsv1.ReplicaSet:
		template, o.desired = &c.Spec.Template, ptr.Deref(c.Spec.Replicas, 1)
		settled = c.Status.AvailableReplicas >= o.desired
		failed = slices.ContainsFunc(c.Status.Conditions, func(c appsv1.ReplicaSetCondition) bool {
			return c.Type == appsv1.ReplicaSetReplicaFailure && c.Status == corev1.ConditionTrue
		})
	case *appsv1.StatefulSet:
		template, o.desired = &c.Spec.Template, ptr.Deref(c.Spec.Replicas, 1)
		settled = c.Status.ObservedGeneration >= c.Generation && c.Status.AvailableReplicas >= o.desired
	case *appsv1.DaemonSet:
		template, o.desired = &c.Spec.Template, c.Status.DesiredNumberScheduled
		settled = c.Status.ObservedGeneration >= c.Generation && c.Status.NumberAvailable >= o.desired
		o.placement = &placement{flatten(template.Spec.NodeSelector), template.Spec.Tolerations, template.Spec.Affinity}
	case *batchv1.Job:
		template, o.desired, settled = &c.Spec.Template, c.Status.Active, true
		completion = c.Spec.CompletionMode
		failed = slices.ContainsFunc(c.Status.Conditions, func(c batchv1.JobCondition) bool {
			return c.Type == batchv1.JobFailed && c.Status == corev1.ConditionTrue
		})
	case *batchv1.CronJob:
		template, completion, settled = &c.Spec.JobTemplate.Spec.Template, c.Spec.JobTemplate.Spec.CompletionMode, true
	default:
		// An Argo Rollout is a custom resource and has no Go type here.
		r, err := decodeRollout(c)
		template, o.desired = &r.Spec.Template, ptr.Deref(r.Spec.Replicas, 1)
		settled, failed = r.Status.Phase == "Healthy", r.Status.Phase == "Degraded" || err != nil
		if ref := r.Spec.WorkloadRef; ref != nil {
			o.templateFrom = &id{kind: ref.Kind, namespace: o.namespace, name: ref.Name}
		}
	}
	o.labels, o.state = flatten(template.Labels), stateOf(settled, failed)
	o.defaultContainer = template.Annotations[defaultContainerAnnotation]
	meta := &metav1.ObjectMeta{Namespace: o.namespace, Labels: template.Labels, Annotations: template.Annotations}
	if set, ok := from.(*appsv1.StatefulSet); ok {
		nameFirstPod(meta, set)
	}
	o.setContainers(meta, &template.Spec, nil)
	if ptr.Deref(completion, "") == batchv1.IndexedCompletion {
		o.declareCompletionIndex()
	}
}

// nameFirstPod gives meta the name and the labels of the first pod of set. The pods of other
// controllers have random names.
func nameFirstPod(meta *metav1.ObjectMeta, set *appsv1.StatefulSet) {
	ordinal := strconv.Itoa(int(ptr.Deref(set.Spec.Ordinals, appsv1.StatefulSetOrdinals{}).Start))
	meta.Name = set.Name + "-" + ordinal
	meta.Labels = labels.Merge(meta.Labels, labels.Set{appsv1.StatefulSetPodNameLabel: meta.Name, appsv1.PodIndexLabel: ordinal})
}

// decodeRollout returns as much of a Rollout as is valid.
func decodeRollout(from runtime.Object) (r rollout, err error) {
	raw, err := json.Marshal(from)
	if err == nil {
		err = json.Unmarshal(raw, &r)
	}
	return r, err
}

func stateOf(settled, failed bool) commandv1.WorkloadState {
	switch {
	case failed:
		return commandv1.WorkloadState_WORKLOAD_STATE_FAILURE
	case settled:
		return commandv1.WorkloadState_WORKLOAD_STATE_AVAILABLE
	}
	return commandv1.WorkloadState_WORKLOAD_STATE_PROGRESSING
}
