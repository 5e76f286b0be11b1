package doctor

import (
	"context"
	"fmt"
	"net/netip"

	"trivet/cmd/trivet/internal/cli"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
)

// fetchServiceSubnets returns nil if the server does not respond, which other checks report.
func fetchServiceSubnets(ctx context.Context, servers *cli.Servers) (subnets []netip.Prefix) {
	conn := servers.Best().Conn
	if conn == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, servers.ProbeTimeout())
	defer cancel()
	stream, err := managersvc.NewManagerClient(conn).WatchClusterInfo(ctx, new(manager.SessionInfo))
	if err != nil {
		return nil
	}
	info, _ := stream.Recv()
	for _, raw := range info.GetServiceCidrs() {
		var subnet netip.Prefix
		if subnet.UnmarshalBinary(raw) == nil {
			subnets = append(subnets, subnet)
		}
	}
	return subnets
}

// checkOverlaps warns about each local subnet whose addresses could also belong to Services.
func checkOverlaps(local, services []netip.Prefix) (findings []Finding) {
	for _, own := range local {
		for _, remote := range services {
			if !own.Overlaps(remote) {
				continue
			}
			hint := fmt.Sprintf("a session tries both sides; to use only this machine's, start it with --never-proxy %s", own)
			if own.Bits() < remote.Bits() {
				hint = "a session uses the cluster's; to reach a local address there, start it with --never-proxy ADDRESS"
			}
			findings = append(findings, Finding{
				Kind: "context", Target: "local", Check: "subnets", Level: "warning",
				Message: fmt.Sprintf("this machine's network %s overlaps the Service subnet %s", own, remote),
				Hint:    hint,
			})
		}
	}
	return findings
}
