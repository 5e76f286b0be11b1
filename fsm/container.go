package fsm

import (
	"fmt"
	"iter"
	"slices"
	"strings"

	commandv1 "trivet/proto/trivet/command/v1"
)

// knownProxies lists the names that service meshes, database proxies and agents give to
// their sidecar containers.
var knownProxies = []string{
	"alloydb-auth-proxy", "cloud-sql-proxy", "cloudsql-proxy", "consul-dataplane", "daprd", "envoy", "envoy-sidecar",
	"istio-proxy", "kube-rbac-proxy", "kuma-sidecar", "linkerd-debug", "linkerd-proxy", "oauth2-proxy", "pgbouncer",
	"queue-proxy", "sql-proxy", "sqlproxy", "traffic-agent", "vault-agent",
}

// DefaultContainer returns the container to use if the user has named none, and no
// intercepted port selects one. It is the first of:
//
//   - the container in kubectl's annotation,
//   - a container that the Service leads to, or any Service if service is empty,
//   - the first that is not a known proxy, and
//   - the first.
//
// During a rollout, pod may have other containers than its workload. It may be nil.
func DefaultContainer(w *commandv1.WorkloadRow, service string, pod *commandv1.Pod) string {
	containers := containersOf(w)
	if pod != nil {
		containers = slices.Values(pod.GetContainers())
	}
	names := namesOf(containers)
	if annotated := w.GetKubernetes().GetDefaultContainer(); slices.Contains(names, annotated) {
		return annotated
	}
	var targets []string
	for _, p := range exposedPorts(w, service) {
		if slices.Contains(names, p.target.container) {
			targets = append(targets, p.target.container)
		}
	}
	if len(targets) > 0 {
		names = targets
	}
	if len(names) == 0 {
		return ""
	}
	isApplication := func(name string) bool { return !slices.Contains(knownProxies, name) }
	return names[max(slices.IndexFunc(names, isApplication), 0)]
}

// containersOf yields the containers of a Kubernetes workload, or else the containers of each of the
// workload's pods.
func containersOf(w *commandv1.WorkloadRow) iter.Seq[*commandv1.Container] {
	if k := w.GetKubernetes(); k != nil {
		return slices.Values(k.GetContainers())
	}
	return func(yield func(*commandv1.Container) bool) {
		for _, pod := range w.GetPods() {
			for _, c := range pod.GetContainers() {
				if !yield(c) {
					return
				}
			}
		}
	}
}

// namesOf returns the distinct names of containers, in order.
func namesOf(containers iter.Seq[*commandv1.Container]) (names []string) {
	for c := range containers {
		if !slices.Contains(names, c.GetName()) {
			names = append(names, c.GetName())
		}
	}
	return names
}

// CheckContainer returns an error if w is known to have no container with the name.
func CheckContainer(w *commandv1.WorkloadRow, name string) error {
	if names := namesOf(containersOf(w)); name != "" && len(names) > 0 && !slices.Contains(names, name) {
		return fmt.Errorf("workload %s has no container %.64q, only %s", w.GetName(), name, strings.Join(names, ", "))
	}
	return nil
}
