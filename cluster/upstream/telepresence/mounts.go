//go:build linux

package telepresence

import (
	"context"
	"net/netip"

	"trivet/cluster/audit"
	"trivet/cluster/auth/grants"
	"trivet/cluster/egress"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/tunnel/upstream"
)

func filesOf(agent *commandv1.SessionRow) grants.Request {
	return grants.Request{Namespace: agent.GetAgent().GetNamespace(), Workload: agent.GetAgent().GetName(), Verb: grants.Files}
}

// admitMount authorizes and audits a connection to the SFTP server of an agent.
func (s *Service) admitMount(ctx context.Context, sub grants.Subject, agent *commandv1.SessionRow) error {
	req := filesOf(agent)
	if err := s.cfg.Access.Require(ctx, sub, req); err != nil {
		return err
	}
	s.cfg.Access.Audit(sub, audit.Event{
		Action: "workload.files", Subject: req.Namespace + "/" + req.Workload, Detail: "pod " + agent.GetAgent().GetPodName(),
	})
	return nil
}

// mountTunnel joins a client's tunnel to the SFTP server of an agent.
func (s *Service) mountTunnel(
	ctx context.Context, stream managersvc.Manager_TunnelServer, info upstream.StreamInfo, sub grants.Subject, agent *commandv1.SessionRow,
) error {
	if err := s.admitMount(ctx, sub, agent); err != nil {
		if grants.IsDenied(err) {
			err = notAllowed(info.ConnID.Destination()) // do not reveal the owner of the address
		}
		return upstream.Refuse(stream, err)
	}
	s.cfg.Access.Hold(ctx, func(ctx context.Context) error { return s.cfg.Access.Check(ctx, sub, filesOf(agent)) })
	return s.cfg.Exchange.Await(ctx, stream, info, agent.GetId())
}

// findMountAgent returns the agent that has its SFTP server at to, or nil. It includes the
// agent of route, which serves files even if the pod's address is not indexed.
func (s *Service) findMountAgent(to netip.AddrPort, route egress.Route) *commandv1.SessionRow {
	for _, id := range append([]string{route.Agent}, s.pods.AgentsAt(to)...) {
		if agent, _ := s.cfg.Core.Root().Session(id); servesFilesAt(agent, to) {
			return agent
		}
	}
	return nil
}

func servesFilesAt(agent *commandv1.SessionRow, to netip.AddrPort) bool {
	ip, err := netip.ParseAddr(agent.GetAgent().GetPodIp())
	return err == nil && !agent.GetUpstream() && ip.Unmap() == to.Addr().Unmap() && to.Port() == upstream.SFTPPort
}

// explainMounts tells an upstream client the limits of its mounts, and hides them if it lacks the
// verb files. A client that is configured for FTP mounts nothing, and only logs why.
func (s *Service) explainMounts(ctx context.Context, row *commandv1.InterceptRow, info *manager.InterceptInfo) {
	if !row.GetUpstream() || info.GetSftpPort() != upstream.SFTPPort {
		return
	}
	req := grants.Request{Namespace: row.GetSpec().GetNamespace(), Workload: row.GetSpec().GetWorkload(), Verb: grants.Files}
	if err := s.cfg.Access.Check(ctx, grants.Owner(row), req); grants.IsDenied(err) {
		info.SftpPort, info.MountPoint, info.Mounts = 0, "", nil
		info.Message += "; volumes are not mounted: " + grants.Explain(err)
	} else if len(info.GetMounts()) > 0 {
		info.Message += "; volumes are read-only, and need intercept.useFtp to be false"
	}
}
