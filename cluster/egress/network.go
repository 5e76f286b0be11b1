//go:build linux

package egress

import (
	"net/netip"
	"slices"

	"trivet/internal/config/settings"
)

// A Network is the network configuration with the addresses that the servers have discovered.
type Network struct {
	settings.Network
	// Subnets returns the ranges of pods and Services, which can be costly. Unlike the configured
	// subnets, they permit nothing.
	Subnets func() []netip.Prefix
	// APIServer is the address of the Service "kubernetes", if there is one.
	APIServer netip.AddrPort
}

// Blocks reports whether a destination is closed to all clients.
func (n Network) Blocks(to netip.AddrPort) bool {
	ip := to.Addr()
	isUndialable := to.Port() == 0 || !ip.IsValid() || ip.IsUnspecified() || ip.IsMulticast() || ip.Zone() != ""
	return n.NoOutbound || isUndialable || contains(n.NeverProxy, ip)
}

// routes reports whether clients are configured to route ip to the cluster.
func (n Network) routes(ip netip.Addr) bool {
	return ip == n.DNSAddress || contains(n.ServiceSubnets, ip) || contains(n.PodSubnets, ip) || contains(n.AlsoProxy, ip)
}

// namesEgress reports whether PodEgress has ip as a subnet of its own.
func (n Network) namesEgress(ip netip.Addr) bool {
	return slices.Contains(n.PodEgress, netip.PrefixFrom(ip, ip.BitLen()))
}

// coversEgress reports whether PodEgress opens ip. A wide range must not open a metadata
// service, or a pod or Service that is not known yet.
func (n Network) coversEgress(ip netip.Addr) bool {
	if ip.Is4In6() || isSensitive(ip) {
		return false
	}
	return n.namesEgress(ip) || (contains(n.PodEgress, ip) && !contains(n.Subnets(), ip))
}

// ExtraRoutes returns the subnets besides the subnets of pods and Services that a client with
// the verb connect should route to the cluster. everywhere says whether it has that verb in
// all namespaces.
func (n Network) ExtraRoutes(everywhere bool) (subnets []netip.Prefix) {
	if n.NoOutbound {
		return nil
	}
	// A default route would take all of the client's traffic, so it is only a permission.
	isRoutable := func(p netip.Prefix) bool { return !p.Addr().IsUnspecified() && !isSensitive(p.Addr()) }
	for _, p := range n.AlsoProxy {
		within := func(wide netip.Prefix) bool { return wide.Bits() <= p.Bits() && wide.Contains(p.Addr()) }
		if everywhere || (isRoutable(p) && slices.ContainsFunc(n.PodEgress, within)) {
			subnets = append(subnets, p)
		}
	}
	for _, p := range n.PodEgress {
		if isRoutable(p) && !slices.Contains(subnets, p) {
			subnets = append(subnets, p)
		}
	}
	return subnets
}

// metadataSubnets hold the cloud metadata services that are not link-local.
var metadataSubnets = []netip.Prefix{
	netip.MustParsePrefix("fd00:ec2::/64"),      // AWS
	netip.MustParsePrefix("fd20:ce::254/128"),   // Google Cloud
	netip.MustParsePrefix("168.63.129.16/32"),   // Azure
	netip.MustParsePrefix("100.100.100.200/32"), // Alibaba Cloud
}

// isSensitive reports whether ip is the dialer's own or may serve the credentials of a node.
func isSensitive(ip netip.Addr) bool {
	return ip.IsLoopback() || ip.IsLinkLocalUnicast() || contains(metadataSubnets, ip)
}

func contains(subnets []netip.Prefix, ip netip.Addr) bool {
	return slices.ContainsFunc(subnets, func(p netip.Prefix) bool { return p.Contains(ip) })
}
