//go:build linux

package inventory

import (
	"encoding/json"
	"errors"
	"regexp"
	"slices"
	"strings"

	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"

	"trivet/cluster/catalog"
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
	switch c := from.(type) {
	case *appsv1.Deployment:
		template, o.desired = &c.Spec.Template, replicas(c.Spec.Replicas)
		// Until the controller has observed the latest generation, the status describes an older
		// spec.
		settled = c.Status.ObservedGeneration >= c.Generation && c.Status.UpdatedReplicas == c.Status.Replicas && c.Status.AvailableReplicas >= o.desired
		failed = slices.ContainsFunc(c.Status.Conditions, func(c appsv1.DeploymentCondition) bool {
			cannotCreate := c.Type == appsv1.DeploymentReplicaFailure && c.Status == corev1.ConditionTrue
			stalled := c.Type == appsv1.DeploymentProgressing && c.Status == corev1.ConditionFalse
			return cannotCreate || stalled
		})
	case *appsv1.ReplicaSet:
		template, o.desired = &c.Spec.Template, replicas(c.Spec.Replicas)
		settled = c.Status.AvailableReplicas >= o.desired
		failed = slices.ContainsFunc(c.Status.Conditions, func(c appsv1.ReplicaSetCondition) bool {
			return c.Type == appsv1.ReplicaSetReplicaFailure && c.Status == corev1.ConditionTrue
		})
	case *appsv1.StatefulSet:
		template, o.desired = &c.Spec.Template, replicas(c.Spec.Replicas)
		settled = c.Status.ObservedGeneration >= c.Generation && c.Status.AvailableReplicas >= o.desired
	case *appsv1.DaemonSet:
		template, o.desired = &c.Spec.Template, c.Status.DesiredNumberScheduled
		settled = c.Status.ObservedGeneration >= c.Generation && c.Status.NumberAvailable >= o.desired
		o.placement = &placement{flatten(template.Spec.NodeSelector), template.Spec.Tolerations}
	case *batchv1.Job:
		template, o.desired, settled = &c.Spec.Template, c.Status.Active, true
		failed = slices.ContainsFunc(c.Status.Conditions, func(c batchv1.JobCondition) bool {
			return c.Type == batchv1.JobFailed && c.Status == corev1.ConditionTrue
		})
	case *batchv1.CronJob:
		template, settled = &c.Spec.JobTemplate.Spec.Template, true
	default:
		// An Argo Rollout is a custom resource and has no Go type here.
		r, err := decodeRollout(c)
		template, o.desired = &r.Spec.Template, replicas(r.Spec.Replicas)
		settled, failed = r.Status.Phase == "Healthy", r.Status.Phase == "Degraded" || err != nil
		if ref := r.Spec.WorkloadRef; ref != nil {
			o.templateFrom = &id{ref.Kind, o.namespace, ref.Name}
		}
	}
	o.labels, o.state = flatten(template.Labels), stateOf(settled, failed)
	o.defaultContainer = template.Annotations[defaultContainerAnnotation]
	meta := template.ObjectMeta
	meta.Namespace, meta.Name, meta.UID = o.namespace, o.name, ""
	if o.kind == catalog.StatefulSet {
		meta.Name += "-0" // applications parse their ordinal from the name
	}
	o.setContainers(&meta, &template.Spec, nil)
}

// decodeRollout returns as much of a Rollout as is valid.
func decodeRollout(from runtime.Object) (r rollout, err error) {
	if u, ok := from.(*unstructured.Unstructured); ok {
		if hasHugeQuantity(u.Object, false) {
			return r, errors.New("a quantity is out of range")
		}
		if countValues(u.Object) > maxRolloutValues {
			return r, errors.New("the object has too many fields")
		}
	}
	raw, err := json.Marshal(from)
	if err == nil {
		err = json.Unmarshal(raw, &r)
	}
	return r, err
}

// maxRolloutValues limits the JSON values of a Rollout. Each can decode to some hundred bytes.
const maxRolloutValues = 50_000

func countValues(value any) int {
	n := 1
	switch value := value.(type) {
	case []any:
		for _, element := range value {
			n += countValues(element)
		}
	case map[string]any:
		for _, field := range value {
			n += countValues(field)
		}
	}
	return n
}

// quantityFields are the fields of a pod's template that hold quantities.
var quantityFields = []string{"resources", "overhead", "sizeLimit", "divisor"}

var longExponent = regexp.MustCompile(`[eE][-+]?\d{3}`)

// hasHugeQuantity reports whether JSON has a quantity that could take hours to parse, such as
// 1e-2000000000. The API server does not parse those of a custom resource.
func hasHugeQuantity(value any, isQuantity bool) bool {
	const maxLength = 64
	switch value := value.(type) {
	case string:
		return isQuantity && (len(value) > maxLength || longExponent.MatchString(value))
	case []any:
		// Quantities are never in a list of their field, but the names of claims are.
		return slices.ContainsFunc(value, func(element any) bool { return hasHugeQuantity(element, false) })
	case map[string]any:
		for key, field := range value {
			// Package json ignores case.
			named := slices.ContainsFunc(quantityFields, func(name string) bool { return strings.EqualFold(name, key) })
			if hasHugeQuantity(field, isQuantity || named) {
				return true
			}
		}
	}
	return false
}

func replicas(n *int32) int32 {
	if n == nil {
		return 1
	}
	return *n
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
