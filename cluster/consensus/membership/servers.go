//go:build linux

package membership

import (
	"context"
	"slices"

	peerv1 "trivet/proto/trivet/peer/v1"
)

// NewServers returns the implementation of Servers that uses the peer API. bundles lists
// the local bundle store.
func NewServers(d *Directory, r *Registrar, bundles func() ([]string, error)) Servers {
	return rpcServers{d, r, bundles}
}

type rpcServers struct {
	*Directory
	registrar *Registrar
	bundles   func() ([]string, error)
}

func (s rpcServers) Revision() uint64                       { return s.root().Revision() }
func (s rpcServers) CommandVersion() uint32                 { return s.root().CommandVersion() }
func (s rpcServers) Removed(ctx context.Context, id string) { s.registrar.deregister(ctx, id) }

func (s rpcServers) Ping(ctx context.Context, id, address string) error {
	_, err := s.pool.ConfirmTerm(ctx, id, address)
	return err
}

func (s rpcServers) Bundles(ctx context.Context, id, address string) (digests []string, err error) {
	if id == s.raft.ID() {
		digests, err = s.bundles()
	} else {
		digests, err = s.listBundlesAt(ctx, id, address)
	}
	root := s.root()
	return slices.DeleteFunc(digests, func(digest string) bool {
		_, registered := root.Bundle(digest)
		return !registered
	}), err
}

func (s rpcServers) Reached(ctx context.Context, id, address string, revision uint64) (bool, error) {
	client, err := s.pool.Client(address)
	if err != nil {
		return false, err
	}
	resp, err := client.Digests(ctx, &peerv1.DigestsRequest{FromRevision: revision})
	if err != nil {
		return false, err
	}
	return resp.GetId() == id && len(resp.GetDigests()) > 0, nil
}
