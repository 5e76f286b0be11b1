package client

import (
	"cmp"
	"context"
	"net/netip"

	"google.golang.org/grpc"

	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
)

// A Host is a Service, or a pod with a name below one, such as that of a StatefulSet. Without
// Kubernetes, it is a workload. Its fields are as the manager has sent them.
type Host struct {
	Namespace, Service string
	// Hostname is empty for the Service itself.
	Hostname string
	// Addresses has the cluster IPs of a Service.
	Addresses []netip.Addr
	// TCP and UDP are the declared ports.
	TCP, UDP []uint16
}

// Hosts describes the names that the user can resolve from a pod.
type Hosts struct {
	// Domain is the cluster's DNS domain, without a trailing dot.
	Domain string
	List   []Host
	// Incomplete names the namespaces whose hosts have not all fit into List.
	Incomplete []string
}

// WatchHosts calls update with the hosts of namespace and of the other namespaces that the user may
// list, at once and after each change. It survives the loss
// of a server, and returns when ctx is done or the user may no longer list namespace.
func (p *Pool) WatchHosts(ctx context.Context, namespace string, update func(Hosts)) error {
	req, resuming := &carrierv1.WatchHostsRequest{Namespace: cmp.Or(namespace, p.namespace)}, false
	return p.RunStream(ctx, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		stream, err := carriersvc.NewCarriersClient(conn).WatchHosts(ctx, req)
		if err != nil {
			return err
		}
		for first := true; ; first = false {
			resp, err := stream.Recv()
			if first && resuming {
				err = deferDenial(err)
			}
			if err != nil {
				return err
			}
			resuming = true
			update(toHosts(resp))
		}
	}, nil)
}

func toHosts(resp *carrierv1.WatchHostsResponse) Hosts {
	hosts := Hosts{Domain: resp.GetDomain(), Incomplete: resp.GetIncompleteNamespaces()}
	for _, h := range resp.GetHosts() {
		host := Host{
			Namespace: h.GetNamespace(),
			Service:   h.GetService(),
			Hostname:  h.GetHostname(),
			TCP:       toPorts(h.GetTcpPorts()),
			UDP:       toPorts(h.GetUdpPorts()),
		}
		host.Addresses = parseValid(h.GetIps(), netip.ParseAddr)
		hosts.List = append(hosts.List, host)
	}
	return hosts
}

func toPorts(numbers []uint32) (ports []uint16) {
	for _, n := range numbers {
		ports = append(ports, uint16(n))
	}
	return ports
}
