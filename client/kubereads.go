package client

import (
	"context"
	"strconv"

	corev1 "k8s.io/api/core/v1"

	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
)

// MaxEvents limits the result of [Kubernetes.ListEvents].
const MaxEvents = 5000

// ListEvents returns up to [MaxEvents] events of a namespace. The API server authorizes the user.
func (k *Kubernetes) ListEvents(ctx context.Context, namespace string) ([]corev1.Event, error) {
	var list corev1.EventList
	err := k.cluster.Client().REST(kubeapi.Pods).Get().Namespace(namespace).
		Resource("events").Param("limit", strconv.Itoa(MaxEvents)).Do(ctx).Into(&list)
	return list.Items, kubeapi.Explain(err, kube.Rule{Verb: "list", Resource: "events", Namespace: namespace})
}
