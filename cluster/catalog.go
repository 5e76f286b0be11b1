//go:build linux

package cluster

import (
	"context"
	"net"
	"net/netip"
	"os"

	"trivet/actors"
	"trivet/cluster/catalog"
	"trivet/cluster/doctor"
	"trivet/cluster/kubernetes/feed"
	"trivet/cluster/kubernetes/inventory"
	"trivet/cluster/kubernetes/rollout"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// The names of the chart's workloads.
const nodeDaemonSet, serverStatefulSet = "trivet-node", "traffic-manager"

// wireCatalog selects the source of workloads: the Kubernetes API or the nodes' reports.
func (s *Server) wireCatalog(svc *services) error {
	s.tasks = append(s.tasks, func(ctx context.Context) {
		catalog.RecordHosts(ctx, s.catalog, s.engine, s.replica.IsLeader, s.log)
	})
	if s.cfg.Kubernetes == nil {
		reported := catalog.NewReported(s.engine)
		s.catalog, s.tasks = reported, append(s.tasks, reported.Run, func(ctx context.Context) {
			reported.WatchNodes(ctx, s.isNodeConnected, func() bool { return s.monitor.Decide().RenewLeases })
		})
		return nil
	}
	resolvConf, err := os.ReadFile("/etc/resolv.conf")
	if err != nil {
		s.log.Warn("cannot discover the cluster domain", "err", err)
	}
	svc.feeds, err = feed.NewClient(s.cfg.Kubernetes.Client)
	if err != nil {
		return err
	}
	inv := inventory.New(inventory.Config{
		Feeds:         svc.feeds,
		Core:          s.engine,
		ResolvConf:    string(resolvConf),
		NodeDaemonSet: catalog.Key{Namespace: s.cfg.Kubernetes.Namespace, Name: nodeDaemonSet},
		Logger:        s.log.With("component", "inventory"),
	})
	mirror := inventory.NewMirror(inv, s.replica.IsLeader, s.isNodeConnected)
	s.catalog, s.tasks = inv, append(s.tasks, inv.Run, mirror.Run)
	s.health.Add(inv.Check)
	egress := &podEgressSetter{core: s.engine, isLeader: s.replica.IsLeader}
	s.tasks = append(s.tasks, func(ctx context.Context) { egress.Run(ctx, svc.feeds, s.cfg.Kubernetes.Namespace) })
	s.health.Add(egress.Check)
	s.tasks = append(s.tasks, func(ctx context.Context) {
		log := s.log.With("component", "rollout")
		rollout.Run(ctx, s.cfg.Kubernetes.Client, svc.feeds, s.cfg.Kubernetes.Namespace, s.replica.IsLeader, log)
	})
	svc.placement = &doctor.Kubernetes{Namespace: s.cfg.Kubernetes.Namespace, ListNodes: inv.ListNodes}
	servers := &commandv1.WorkloadRow{Kind: catalog.StatefulSet, Namespace: s.cfg.Kubernetes.Namespace, Name: serverStatefulSet}
	svc.placement.ListServerPods = func() []*operatorv1.Pod { return inv.DescribePods(servers) }
	return nil
}

// findAPIService returns the address at which pods reach the Kubernetes API server, or
// the zero value.
func (s *Server) findAPIService() (addr netip.AddrPort) {
	if s.cfg.Kubernetes != nil {
		addr, _ = netip.ParseAddrPort(net.JoinHostPort(os.Getenv("KUBERNETES_SERVICE_HOST"), os.Getenv("KUBERNETES_SERVICE_PORT")))
	}
	return addr
}

func (s *Server) isNodeConnected(node string) bool {
	return len(s.view.Servers(actors.ControlStreamID(node))) > 0
}
