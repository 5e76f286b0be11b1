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
func (x *PortIndex) DefaultContainer(service string, pod *commandv1.Pod) string {
	containers := containersOf(x.workload)
	if pod != nil {
		containers = slices.Values(pod.GetContainers())
	}
	names, exists := namesOf(containers)
	if annotated := x.workload.GetKubernetes().GetDefaultContainer(); exists[annotated] {
		return annotated
	}
	var targets []string
	for _, p := range x.exposed(service) {
		if exists[p.target.container] {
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

// containersOf yields the containers of a Kubernetes workload, or those of each pod of another.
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

// namesOf returns the distinct names of containers, in order and as a set.
func namesOf(containers iter.Seq[*commandv1.Container]) (names []string, set map[string]bool) {
	set = make(map[string]bool)
	for c := range containers {
		if !set[c.GetName()] {
			set[c.GetName()] = true
			names = append(names, c.GetName())
		}
	}
	return names, set
}

// CheckContainer returns an error if w is known to have no container with the name.
func CheckContainer(w *commandv1.WorkloadRow, name string) error {
	if names, exists := namesOf(containersOf(w)); name != "" && len(names) > 0 && !exists[name] {
		return fmt.Errorf("workload %s has no container %.64q, only %s", w.GetName(), name, strings.Join(names, ", "))
	}
	return nil
}
