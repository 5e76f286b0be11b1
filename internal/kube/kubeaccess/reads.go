package kubeaccess

import (
	"context"
	"strconv"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/kube/kubelogin"
)

// MaxEvents limits the result of [Cluster.ListEvents].
const MaxEvents = 5000

// ListEvents returns up to [MaxEvents] events of a namespace, as the user may list them.
func (c *Cluster) ListEvents(ctx context.Context, namespace string) ([]corev1.Event, error) {
	var events corev1.EventList
	list := func() error {
		return c.client.Load().REST(kubeapi.Pods).Get().Namespace(namespace).
			Resource("events").Param("limit", strconv.Itoa(MaxEvents)).Do(ctx).Into(&events)
	}
	err := list()
	if apierrors.IsUnauthorized(err) {
		c.reload() // the user may have signed in again
		err = list()
	}
	return events.Items, kubeapi.Explain(err, kube.Rule{Verb: "list", Resource: "events", Namespace: namespace})
}

// ReadData implements [kubelogin.Dialer].
func (d *Dialer) ReadData(ctx context.Context, kind kubelogin.DataKind, namespace, name string) (data kubelogin.Data, err error) {
	client := d.cluster.client.Load()
	if kind == kubelogin.ConfigMap {
		var configMap corev1.ConfigMap
		err = client.Get(ctx, kubeapi.ConfigMaps, namespace, name, &configMap)
		data = kubelogin.Data{Values: configMap.Data, Binary: toStrings(configMap.BinaryData)}
	} else {
		var secret corev1.Secret
		err = client.Get(ctx, kubeapi.Secrets, namespace, name, &secret)
		data.Values = toStrings(secret.Data)
	}
	if apierrors.IsNotFound(err) {
		return kubelogin.Data{}, kubelogin.ErrNotFound
	}
	return data, err
}

func toStrings(raw map[string][]byte) map[string]string {
	values := make(map[string]string, len(raw))
	for key, value := range raw {
		values[key] = string(value)
	}
	return values
}
