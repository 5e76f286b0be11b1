// Package settings defines and parses the cluster configuration keys that trivet
// itself interprets.
package settings

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"sigs.k8s.io/yaml"

	"trivet/internal/config"
	"trivet/internal/errs"
)

// Keys that configure the Telepresence API.
const (
	// KeyClientConfig holds the YAML that GetClientConfig returns.
	KeyClientConfig = "telepresence/client.yaml"
	// KeyClusterInfo describes the network to clients; see [Network].
	KeyClusterInfo = "telepresence/cluster.yaml"
	// KeyExcludedEnvironment lists environment variables that never leave an
	// agent's pod. Commas or white space separate them.
	KeyExcludedEnvironment = "telepresence/excluded-environment"
)

// KeyPodEgress lists subnets, separated by commas or white space, that add to
// [Network.PodEgress].
const KeyPodEgress = "network/pod-egress"

// KeyChartPodEgress is like KeyPodEgress. The leader keeps it equal to the chart's value podEgress.
const KeyChartPodEgress = "network/chart-pod-egress"

// IsNetwork reports whether key is part of the network configuration.
func IsNetwork(key string) bool {
	return key == KeyClusterInfo || key == KeyPodEgress || key == KeyChartPodEgress
}

// ParsePodEgress parses the value of KeyPodEgress. The result is empty after an error.
func ParsePodEgress(text []byte) ([]netip.Prefix, error) {
	var subnets []netip.Prefix
	for _, field := range splitList(text) {
		p, err := netip.ParsePrefix(field)
		if err != nil {
			return nil, errs.Errorf(codes.InvalidArgument, "podEgress: invalid subnet %.100q", field).
				WithHint("use a list such as 10.20.0.0/24,10.30.0.5/32")
		}
		subnets = append(subnets, p)
	}
	if err := checkSubnets("podEgress", subnets); err != nil {
		return nil, err
	}
	return subnets, nil
}

// Network is the value of KeyClusterInfo.
type Network struct {
	// ServiceSubnets and PodSubnets are routed to the cluster by clients. If
	// PodSubnets is empty, it is derived from pod addresses.
	ServiceSubnets []netip.Prefix `json:"serviceSubnets,omitempty"`
	PodSubnets     []netip.Prefix `json:"podSubnets,omitempty"`
	// AlsoProxy adds routed subnets and NeverProxy excludes them. Subnets in
	// AllowConflicting may overlap the client's local networks.
	AlsoProxy        []netip.Prefix `json:"alsoProxy,omitempty"`
	NeverProxy       []netip.Prefix `json:"neverProxy,omitempty"`
	AllowConflicting []netip.Prefix `json:"allowConflicting,omitempty"`
	// PodEgress lists addresses outside all namespaces that a user with the verb connect
	// on a workload may reach, as its pods do.
	PodEgress []netip.Prefix `json:"podEgress,omitempty"`
	// NoOutbound rejects all connections from clients into the cluster.
	NoOutbound bool `json:"noOutbound,omitempty"`
	// ClusterDomain is the DNS domain of the cluster, "cluster.local" by default.
	ClusterDomain string `json:"clusterDomain,omitempty"`
	// IncludeSuffixes and ExcludeSuffixes select other names for clients to resolve
	// in the cluster.
	IncludeSuffixes []string `json:"includeSuffixes,omitempty"`
	ExcludeSuffixes []string `json:"excludeSuffixes,omitempty"`
	// DNSAddress is the cluster's DNS server, used by Telepresence clients before
	// 2.8.
	DNSAddress netip.Addr `json:"dnsAddress,omitzero"`
}

const defaultDomain = "cluster.local"

// ParseNetwork parses the value of KeyClusterInfo.
func ParseNetwork(text []byte) (Network, error) {
	var n Network
	if err := yaml.UnmarshalStrict(text, &n); err != nil {
		return Network{}, errs.Errorf(codes.InvalidArgument, "%s: %w", KeyClusterInfo, err).
			WithHint("the value is YAML; docs/guides/upstream.md lists its keys")
	}
	subnets := slices.Concat(n.ServiceSubnets, n.PodSubnets, n.AlsoProxy, n.NeverProxy, n.AllowConflicting, n.PodEgress)
	if err := checkSubnets(KeyClusterInfo, subnets); err != nil {
		return Network{}, err
	}
	return n, nil
}

// checkSubnets returns an error, which names setting, if a subnet is empty or has host bits set.
func checkSubnets(setting string, subnets []netip.Prefix) error {
	for _, p := range subnets {
		if !p.IsValid() { // an empty string, which is not a syntax error to package netip
			return errs.Errorf(codes.InvalidArgument, "%s: a subnet is empty", setting).WithHint("write it like 10.0.0.0/8")
		}
		if p != p.Masked() {
			return errs.Errorf(codes.InvalidArgument, "%s: invalid subnet %s: host bits are set", setting, p).
				WithHint("did you mean %s?", p.Masked())
		}
	}
	return nil
}

// Domain returns the cluster domain with a trailing dot.
func (n Network) Domain() string {
	return cmp.Or(strings.Trim(n.ClusterDomain, "."), defaultDomain) + "."
}

// Check validates the value for key. Unknown keys accept any value.
func Check(key string, value []byte) (err error) {
	// What is already stored is read without this check, so that it keeps its meaning.
	if key == KeyClusterInfo || key == KeyClientConfig || IsLogLevel(key) {
		if _, err := config.ParseYAML(value); err != nil {
			return errs.Errorf(codes.InvalidArgument, "%s: %w", key, err).WithHint("the value must be one YAML document")
		}
	}
	switch {
	case key == KeyClusterInfo:
		_, err = ParseNetwork(value)
	case key == KeyPodEgress:
		_, err = ParsePodEgress(value)
	case key == KeyChartPodEgress:
		err = errs.Errorf(codes.InvalidArgument, "%s follows the chart's value podEgress", key).
			WithHint("change that value, or set %s", KeyPodEgress)
	case key == KeyExcludedEnvironment && strings.ContainsAny(string(value), `*?[$="';|^{`):
		err = errs.Errorf(codes.InvalidArgument, "%s takes only the names of variables", key).
			WithHint("for a pattern, use `trivet admin policy set` with --withhold-env")
	case key == KeyAccessLease:
		_, err = ParseAccessLease(value)
	case key == KeyNodeExpiry:
		_, err = ParseNodeExpiry(value)
	case key == KeyQuestionLimit:
		_, err = ParseQuestionLimit(value)
	case IsLogLevel(key):
		_, err = ParseLogLevel(value)
	}
	return err
}

// Excluded parses the value of KeyExcludedEnvironment into variable names.
func Excluded(value []byte) []string { return splitList(value) }

// splitList returns the words that commas or white space separate.
func splitList(text []byte) []string {
	return strings.Fields(strings.ReplaceAll(string(text), ",", " "))
}
