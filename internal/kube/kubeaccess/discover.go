package kubeaccess

import (
	"cmp"
	"context"
	"net"
	"reflect"
	"strings"
	"sync"

	"google.golang.org/grpc/codes"
	corev1 "k8s.io/api/core/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
)

// An Installation describes the servers in a cluster. It is immutable.
type Installation struct {
	Namespace string
	// Servers lists the advertised addresses. It is not empty.
	Servers []string
	// CA holds the root certificates in PEM.
	CA string
	// UID changes when trivet is installed again.
	UID string
}

// target returns the pod behind an advertised address or POD:PORT.
func (in *Installation) target(address string) (forwardTarget, bool) {
	for _, server := range in.Servers {
		host, port, _ := net.SplitHostPort(server)
		pod, _, _ := strings.Cut(host, ".")
		if address == server || address == net.JoinHostPort(pod, port) {
			return forwardTarget{Namespace: in.Namespace, Pod: pod, Port: port}, true
		}
	}
	return forwardTarget{}, false
}

// discover finds the installation. It calls prepare as soon as it has a likely result,
// and again if that was wrong.
func (c *Cluster) discover(ctx context.Context, prepare func(*Installation)) (*Installation, error) {
	key, cached := []string{c.Server, c.opts.ManagerNamespace}, new(Installation)
	var (
		found *Installation
		err   error
		guess sync.WaitGroup
	)
	hit := c.cache.get(key, cached) && len(cached.Servers) > 0
	if hit {
		prepare(cached)
		guess.Go(func() { found, err = c.readInstallation(ctx, cached.Namespace) })
	}
	namespace, namespaceErr := c.findNamespace(ctx)
	guess.Wait()
	if namespaceErr != nil {
		return nil, namespaceErr
	}
	if !hit || namespace != cached.Namespace {
		found, err = c.readInstallation(ctx, namespace)
	}
	if err == nil && !reflect.DeepEqual(found, cached) {
		prepare(found)
		c.cache.put(key, found)
	}
	return found, err
}

func (c *Cluster) findNamespace(ctx context.Context) (string, error) {
	if c.opts.ManagerNamespace != "" {
		return c.opts.ManagerNamespace, nil
	}
	var role rbacv1.ClusterRole
	err := c.client.Load().Get(ctx, kubeapi.ClusterRoles, "", kube.LoginClusterRole, &role)
	namespace := role.Annotations[kube.NamespaceAnnotation]
	if apierrors.IsNotFound(err) || (err == nil && namespace == "") {
		return "", errs.New(codes.NotFound, kube.ReasonNotInstalled, "trivet is not installed in %s", c).
			WithHint("install it with `helm install`, or select another cluster with --kube-context")
	}
	return namespace, err
}

func (c *Cluster) readInstallation(ctx context.Context, namespace string) (*Installation, error) {
	var m corev1.ConfigMap
	err := c.client.Load().Get(ctx, kubeapi.ConfigMaps, namespace, kube.ClusterConfigMap, &m)
	in := &Installation{Namespace: namespace, Servers: strings.Fields(m.Data[kube.KeyServers]), CA: m.Data[kube.KeyCA], UID: string(m.UID)}
	switch {
	case apierrors.IsNotFound(err) && c.opts.ManagerNamespace != "":
		return nil, errs.New(codes.NotFound, kube.ReasonNotInstalled, "trivet is not running in namespace %s of %s", namespace, c).
			WithHint("omit --manager-namespace to find the installation")
	case apierrors.IsNotFound(err), err == nil && (len(in.Servers) == 0 || in.CA == ""):
		return nil, c.explainUnpublished(ctx, namespace)
	case err != nil:
		return nil, err
	}
	return in, nil
}

// explainUnpublished says why no server has started, as far as the user may see that.
func (c *Cluster) explainUnpublished(ctx context.Context, namespace string) error {
	var pod corev1.Pod
	_ = c.client.Load().Get(ctx, kubeapi.Pods, namespace, "traffic-manager-0", &pod) // only administrators may
	for _, condition := range pod.Status.Conditions {
		if condition.Reason == corev1.PodReasonUnschedulable {
			return errs.Errorf(codes.Unavailable, "no trivet server is ready: pod %s is Pending: %s", pod.Name, condition.Message).
				WithHint("the servers need room and storage; "+
					"check with `kubectl -n %s get pods,pvc,storageclass`, and see docs/guides/install.md", namespace)
		}
	}
	return notReady(namespace, "the servers have not published the ConfigMap "+kube.ClusterConfigMap)
}

// String describes the cluster for messages.
func (c *Cluster) String() string {
	return "Kubernetes context " + cmp.Or(c.Context, "in-cluster") + " (" + c.Server + ")"
}

func notReady(namespace, detail string) error {
	return errs.Errorf(codes.Unavailable, "no trivet server is ready: %s", detail).
		WithHint("check the servers with `kubectl -n %s get pods`", namespace)
}
