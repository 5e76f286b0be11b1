package network

import (
	"cmp"
	"slices"
	"strings"

	"trivet/client"
	"trivet/local/network/hostsfile"
)

// maxClusterNames keeps no_proxy below the 32 KiB that Windows allows a variable, for names of usual length.
const maxClusterNames = 1000

// ListClusterNames returns the entries of no_proxy that cover a cluster.
func ListClusterNames(pod client.PodNetwork, services client.Hosts) []string {
	names := []string{".svc", "." + cmp.Or(services.Domain, "cluster.local")}
	for _, subnet := range pod.Cluster {
		names = append(names, subnet.String())
	}
	var others []string
	for _, h := range services.List {
		if h.Namespace == pod.Namespace {
			names = append(names, h.Service)
		}
		// A namespace such as "dev" must not take go.dev away from the proxy.
		if new(hostsfile.Policy).Check("any."+h.Namespace) == nil {
			others = append(others, "."+h.Namespace)
		} else {
			others = append(others, h.Service+"."+h.Namespace)
		}
	}
	slices.Sort(others)
	names = append(slices.Compact(names), slices.Compact(others)...)
	return names[:min(len(names), maxClusterNames)]
}

// BypassProxy returns the NAME=VALUE pairs that keep the cluster's names away from a proxy
// in environ, or nil if none are needed. It calls clusterNames only if there is a proxy.
func BypassProxy(environ []string, clusterNames func() []string) []string {
	var entries []string
	hasProxy := false
	add := func(names []string) {
		for _, name := range names {
			if !slices.Contains(entries, name) {
				entries = append(entries, name)
			}
		}
	}
	for _, pair := range environ {
		switch name, value, _ := strings.Cut(pair, "="); strings.ToLower(name) {
		case "http_proxy", "https_proxy", "all_proxy", "grpc_proxy":
			hasProxy = hasProxy || value != ""
		case "no_proxy":
			add(strings.Fields(strings.ReplaceAll(value, ",", " ")))
		}
	}
	if !hasProxy || slices.Contains(entries, "*") {
		return nil
	}
	before := len(entries)
	add(clusterNames())
	if len(entries) == before {
		return nil
	}
	// Programs disagree about which spelling wins.
	list := strings.Join(entries, ",")
	return []string{"no_proxy=" + list, "NO_PROXY=" + list}
}
