//go:build linux

package nodeapi

import (
	"context"
	"net/netip"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/internal/errs"
	nodev1 "trivet/proto/trivet/node/v1"
)

// maxPeerQueries limits the addresses in one request.
const maxPeerQueries = 1024

// ResolvePeers names the pods and Services behind addresses.
func (s *Service) ResolvePeers(ctx context.Context, req *nodev1.ResolvePeersRequest) (*nodev1.ResolvePeersResponse, error) {
	if n := len(req.GetQueries()); n > maxPeerQueries {
		return nil, errs.Errorf(codes.InvalidArgument, "request has %d addresses; the limit is %d", n, maxPeerQueries)
	}
	if err := s.cfg.Catalog.Ready(ctx); err != nil {
		return nil, errs.Errorf(codes.Unavailable, "addresses may be out of date: %w", err)
	}
	node, resp := roles.Caller(ctx).Name, new(nodev1.ResolvePeersResponse)
	localPods := sync.OnceValue(func() []catalog.Placement { return s.cfg.Catalog.PodsOn(node) })
	for _, q := range req.GetQueries() {
		answer := new(nodev1.PeerAnswer)
		addr, _ := netip.AddrFromSlice(q.GetAddress()) // nothing has the zero address
		if addr.IsLoopback() {
			answer.HostNetworkPods = listHostNetworkPods(localPods(), q.GetNamespace())
		}
		for _, t := range s.cfg.Catalog.PeersAt(addr.Unmap(), node, q.GetNamespace()) {
			answer.Owners = append(answer.Owners, &nodev1.PeerOwner{
				Namespace: t.Namespace, Workload: t.Workload, Service: t.Service, HeadlessServices: t.Headless,
				StartAge: toAge(t.Start), EndAge: toAge(t.End),
			})
		}
		resp.Answers = append(resp.Answers, answer)
	}
	return resp, nil
}

func listHostNetworkPods(pods []catalog.Placement, namespace string) (names []string) {
	for _, p := range pods {
		if p.Namespace == namespace && p.Pod.GetHostNetwork() {
			names = append(names, p.Pod.GetName())
		}
	}
	return names
}

// toAge returns 0 only for the zero time.
func toAge(t time.Time) int64 {
	if t.IsZero() {
		return 0
	}
	return max(int64(time.Since(t)), 1)
}
