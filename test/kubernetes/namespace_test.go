//go:build e2e

package kubernetes

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"trivet/internal/kube/kubeapi"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/wait"
)

// A namespace belongs to one test and is deleted when the test ends.
type namespace struct{ name string }

// newNamespace calls setup and creates a namespace with a unique name.
func newNamespace(t *testing.T) namespace {
	t.Helper()
	return createNamespace(t, metav1.ObjectMeta{GenerateName: "shop-"})
}

func createNamespace(t *testing.T, meta metav1.ObjectMeta) namespace {
	t.Helper()
	setup(t)
	obj := &corev1.Namespace{ObjectMeta: meta}
	// A namespace of the same name may still be terminating.
	wait.For(t, timeout, "the namespace is created", func() error {
		return cluster.Admin.Create(t.Context(), corev1.SchemeGroupVersion.WithResource("namespaces"), "", obj)
	})
	t.Cleanup(func() {
		logPodsOnFailure(t, obj.Name)
		kubectl(t, "delete", "namespace", obj.Name, "--wait=false", "--ignore-not-found")
	})
	wait.For(t, timeout, "the default ServiceAccount exists", func() error {
		return cluster.Admin.Get(t.Context(), corev1.SchemeGroupVersion.WithResource("serviceaccounts"), obj.Name, "default", &corev1.ServiceAccount{})
	})
	return namespace{obj.Name}
}

func (ns namespace) kubectl(t *testing.T, args ...string) string {
	t.Helper()
	return kubectl(t, append([]string{"-n", ns.name}, args...)...)
}

// apply applies a manifest in which $IMAGE stands for [kubetest.Toolbox].
func (ns namespace) apply(t *testing.T, manifest string) {
	t.Helper()
	manifest = strings.ReplaceAll(manifest, "$IMAGE", kubetest.Toolbox)
	_, err := cluster.Kubectl(t.Context(), strings.NewReader(manifest), "-n", ns.name, "apply", "--validate=false", "-f", "-")
	must(t, err)
}

// sampleContainer responds with "app" on port 8080.
const sampleContainer = `{name: app, image: $IMAGE, command: [sample], ports: [{name: http, containerPort: 8080}]}`

// deployment returns the manifests of a Deployment that is spread over the nodes, and of
// a Service whose port 80 ("web") leads to port 8080. podSpec holds fields in YAML flow
// style, such as "containers: [...]".
func deployment(name string, replicas int, podSpec string) string {
	return fmt.Sprintf(`
---
apiVersion: v1
kind: Service
metadata: {name: %[1]s}
spec: {selector: {app: %[1]s}, ports: [{name: web, port: 80, targetPort: 8080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: %[1]s}
spec:
  replicas: %[2]d
  selector: {matchLabels: {app: %[1]s}}
  template:
    metadata: {labels: {app: %[1]s}}
    spec: {
      terminationGracePeriodSeconds: 5,
      topologySpreadConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule,
        labelSelector: {matchLabels: {app: %[1]s}}, matchLabelKeys: [pod-template-hash]}],
      %[3]s}
`, name, replicas, strings.ReplaceAll(podSpec, "\n", "\n      "))
}

// deploySample starts a deployment of sampleContainer and returns the URL of its Service.
func (ns namespace) deploySample(t *testing.T, name string, replicas int) string {
	t.Helper()
	ns.apply(t, deployment(name, replicas, "containers: ["+sampleContainer+"]"))
	ns.awaitRollout(t, "deployment/"+name)
	url := "http://" + ns.serviceAddress(t, name, 80)
	awaitBody(t, url, "app")
	return url
}

func (ns namespace) awaitRollout(t *testing.T, workload string) {
	t.Helper()
	ns.kubectl(t, "rollout", "status", workload, "--timeout", timeout.String())
}

// serviceAddress returns the ClusterIP of a Service, joined with port.
func (ns namespace) serviceAddress(t *testing.T, name string, port int) string {
	t.Helper()
	var svc corev1.Service
	must(t, cluster.Admin.Get(t.Context(), kubeapi.Services, ns.name, name, &svc))
	return net.JoinHostPort(svc.Spec.ClusterIP, strconv.Itoa(port))
}

// pods returns the pods that match a label selector and are not terminating.
func (ns namespace) pods(t *testing.T, selector string) []corev1.Pod {
	t.Helper()
	var list corev1.PodList
	must(t, cluster.Admin.REST(kubeapi.Pods).Get().Namespace(ns.name).Resource("pods").Param("labelSelector", selector).Do(t.Context()).Into(&list))
	return slices.DeleteFunc(list.Items, func(p corev1.Pod) bool { return p.DeletionTimestamp != nil })
}

// stayHealthy fails the test if a container in the namespace is unready or has restarted
// at any time during d.
func (ns namespace) stayHealthy(t *testing.T, d time.Duration) {
	t.Helper()
	tick := time.Tick(500 * time.Millisecond)
	for end := time.Now().Add(d); ; <-tick {
		for _, pod := range ns.pods(t, "") {
			for _, c := range pod.Status.ContainerStatuses {
				if !c.Ready || c.RestartCount > 0 {
					t.Fatalf("container %s/%s: ready = %v, restarts = %d; want true, 0", pod.Name, c.Name, c.Ready, c.RestartCount)
				}
			}
		}
		if time.Now().After(end) {
			return
		}
	}
}

// caller returns a client on the first node that opens a connection for each request.
func caller() *http.Client {
	return &http.Client{Transport: &http.Transport{
		DialContext: cluster.Dialer(kubetest.Node1), DisableKeepAlives: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true},
	}}
}

// get returns the body of a successful response.
func get(ctx context.Context, client *http.Client, url string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return "", err
	}
	resp, err := client.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("GET %s: %s", url, resp.Status)
	}
	return string(body), err
}

// checkBody returns an error unless enough requests to reach every replica all get the
// response want.
func checkBody(ctx context.Context, url, want string) error {
	for range 16 {
		if got, err := get(ctx, caller(), url); err != nil {
			return err
		} else if got != want {
			return fmt.Errorf("GET %s = %q, want %q", url, got, want)
		}
	}
	return nil
}

func awaitBody(t *testing.T, url, want string) {
	t.Helper()
	wait.For(t, timeout, "requests reach "+want, func() error { return checkBody(t.Context(), url, want) })
}
