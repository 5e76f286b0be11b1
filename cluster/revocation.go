//go:build linux

package cluster

import (
	"context"
	"crypto/x509"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"trivet/cluster/auth/grants"
	"trivet/internal/auth/pki"
	"trivet/internal/rpc/dialer"
	"trivet/internal/rpc/serverpool"
	peerv1 "trivet/proto/trivet/peer/v1"
)

// memberTimeout bounds one round of calls to all members.
const memberTimeout = 10 * time.Second

// describeAccess returns the health check headers that keep nodes and clients current.
func (s *Server) describeAccess() metadata.MD {
	root := s.machine.Root()
	header := metadata.Pairs(serverpool.OriginKey, root.Origin())
	if s.monitor.Decide().RenewLeases {
		header.Set(serverpool.RevocationsKey, s.verifier.Version())
		header.Set(serverpool.LeaseKey, grants.AccessLease(root).String())
		header.Set(serverpool.EpochKey, fmt.Sprint(root.Lineage(), " ", root.Meta().GetRestoreEpoch()))
	}
	return header
}

// describeCluster returns the headers by which a caller recognizes its cluster.
func (s *Server) describeCluster() metadata.MD {
	members, _ := s.discovery.ListMembers()
	return metadata.Join(s.describeAccess(), metadata.MD{serverpool.MembersKey: members})
}

// describeMembers returns the members, and whether nodes and clients should prefer other servers.
func (s *Server) describeMembers() (servers []string, avoid bool) {
	servers, removed := s.discovery.ListMembers()
	return servers, removed || !s.monitor.Decide().Serve
}

// fetchServerCertificates returns the leaf that each Raft member presents at its address.
func (s *Server) fetchServerCertificates(ctx context.Context) ([]*x509.Certificate, error) {
	ctx, cancel := context.WithTimeout(ctx, memberTimeout)
	defer cancel()
	conf := pki.ClientConfig(s.cfg.Source, pki.Policy{ALPN: []string{"h2"}, Names: s.denyList.Verify})
	leaves := []*x509.Certificate{s.cfg.Source.Credentials().Leaf()}
	for _, m := range s.replica.Others() {
		conn, err := dialer.Server{}.DialTLS(ctx, m.Address, conf)
		if err != nil {
			return nil, fmt.Errorf("connect to %s: %w", m.Address, err)
		}
		leaves = append(leaves, conn.ConnectionState().PeerCertificates[0])
		_ = conn.Close()
	}
	return leaves, nil
}

// stageSealKey stores a seal key on every Raft member.
func (s *Server) stageSealKey(ctx context.Context, secret []byte) error {
	ctx, cancel := context.WithTimeout(ctx, memberTimeout)
	defer cancel()
	for _, m := range s.replica.Others() {
		peer, err := s.pool.Client(m.Address)
		if err == nil {
			_, err = peer.StageSealKey(ctx, &peerv1.StageSealKeyRequest{Secret: secret}, grpc.WaitForReady(true))
		}
		if err != nil {
			return fmt.Errorf("send the seal key to %s: %w", m.Address, err)
		}
	}
	return s.sealer.Stage(secret)
}
