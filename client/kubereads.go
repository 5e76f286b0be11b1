package client

import (
	"context"
	"strconv"

	corev1 "k8s.io/api/core/v1"

	"trivet/internal/kube"
)

const (
	// maxLogBytes limits the result of [Kubernetes.ReadLog].
	maxLogBytes = 1 << 20
	// MaxEvents limits the result of [Kubernetes.ListEvents].
	MaxEvents = 5000
)

// ReadLog returns the last lines that a container has written, up to 1 MiB. Each begins with its
// time in RFC 3339 format and a space. previous selects the container's run before its last restart.
// The API server authorizes the user, as for "kubectl logs".
func (k *Kubernetes) ReadLog(ctx context.Context, namespace, pod, container string, lines int, previous bool) ([]byte, error) {
	result := k.cluster.Client().REST(kube.Pods).Get().Namespace(namespace).Resource("pods").Name(pod).SubResource("log").
		Param("container", container).Param("timestamps", "true").Param("previous", strconv.FormatBool(previous)).
		Param("tailLines", strconv.Itoa(lines)).Param("limitBytes", strconv.Itoa(maxLogBytes)).Do(ctx)
	text, _ := result.Raw() // Error has the server's message
	return text, kube.Explain(result.Error(), kube.Rule{Verb: "get", Resource: "pods/log", Namespace: namespace})
}

// ListEvents returns up to [MaxEvents] events of a namespace. The API server authorizes the user.
func (k *Kubernetes) ListEvents(ctx context.Context, namespace string) ([]corev1.Event, error) {
	var list corev1.EventList
	err := k.cluster.Client().REST(kube.Pods).Get().Namespace(namespace).Resource("events").Param("limit", strconv.Itoa(MaxEvents)).Do(ctx).Into(&list)
	return list.Items, kube.Explain(err, kube.Rule{Verb: "list", Resource: "events", Namespace: namespace})
}
