package membership

import (
	"context"

	peerv1 "trivet/proto/trivet/peer/v1"
)

// NewServers returns the implementation of Servers that uses the peer API.
func NewServers(d *Directory, r *Registrar) Servers { return rpcServers{d, r} }

type rpcServers struct {
	*Directory
	registrar *Registrar
}

func (s rpcServers) Revision() uint64                       { return s.root().Revision() }
func (s rpcServers) CommandVersion() uint32                 { return s.root().CommandVersion() }
func (s rpcServers) Removed(ctx context.Context, id string) { s.registrar.deregister(ctx, id) }

func (s rpcServers) Ping(ctx context.Context, id, address string) error {
	_, err := s.pool.ConfirmTerm(ctx, id, address)
	return err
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
