//go:build linux

package peerapi

import (
	"context"

	peerv1 "trivet/proto/trivet/peer/v1"
)

// ListBundles lists the module bundles on this server's disk.
func (s *Service) ListBundles(context.Context, *peerv1.ListBundlesRequest) (*peerv1.ListBundlesResponse, error) {
	digests, err := s.cfg.Bundles()
	if err != nil {
		return nil, err
	}
	return &peerv1.ListBundlesResponse{Id: s.cfg.Info().GetId(), Digests: digests}, nil
}
