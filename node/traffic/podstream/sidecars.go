//go:build linux

package podstream

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/prometheus/procfs"

	"trivet/internal/kube"
	"trivet/node/traffic/probes"
	"trivet/node/workload"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// firstEphemeralPort is the default start of net.ipv4.ip_local_port_range.
const firstEphemeralPort = 32768

type containerPort struct {
	network string
	number  uint16
}

func serveSidecarPorts(ctx context.Context, r podRequest, req *carrierv1.PodContainer) error {
	own, err := findContainer(r.pod, req)
	if err != nil {
		return err
	}
	info := &carrierv1.ContainerInfo{Name: own.Name}
	// On the host's network, localhost is the node, which users may not reach.
	if len(r.pod.Containers) == 1 || !hasOwnNetwork(r.pod) {
		return replyInfo(ctx, r, info)
	}
	taken, err := listPorts(r.pod, own)
	if err != nil {
		return err
	}
	for _, c := range r.pod.Containers {
		// A mesh's proxy serves no port to the application, except for one that shuts it down.
		if c.Name == own.Name || kube.IsMeshProxy(c.Name) {
			continue
		}
		ports, err := listPorts(r.pod, c)
		if err != nil {
			return err
		}
		for p := range ports {
			if !taken[p] {
				info.SidecarPorts = append(info.SidecarPorts, &carrierv1.SidecarPort{
					Container: c.Name, Network: p.network, Number: uint32(p.number),
				})
			}
		}
		maps.Copy(taken, ports)
	}
	return replyInfo(ctx, r, info)
}

// listPorts returns the ports that c listens on, and those that it declares, since it may be starting.
func listPorts(pod *workload.Pod, c workload.Container) (map[containerPort]bool, error) {
	ports := map[containerPort]bool{}
	for _, p := range c.Ports {
		if p.Protocol == workload.TCP || p.Protocol == workload.UDP {
			ports[containerPort{strings.ToLower(p.Protocol), p.Number}] = true
		}
	}
	listening, err := probes.ListeningPorts(pod, c)
	for _, number := range listening {
		ports[containerPort{"tcp", number}] = true
	}
	// These fail only if the container is not running, or has no IPv6.
	if fs, err := procfs.NewFS("/proc/" + strconv.Itoa(c.PID())); err == nil {
		owned, _ := probes.Sockets(c)
		v4, _ := fs.NetUDP()
		v6, _ := fs.NetUDP6()
		for _, s := range slices.Concat(v4, v6) {
			if owned[uint32(s.Inode)] && s.RemPort == 0 && s.LocalPort < firstEphemeralPort {
				ports[containerPort{"udp", uint16(s.LocalPort)}] = true
			}
		}
	}
	return ports, err
}
