//go:build linux

package operatorapi

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"

	"google.golang.org/grpc"

	"trivet/cluster/auth/roles"
	"trivet/cluster/backup"
	"trivet/internal/rpc/chunks"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// SaveSnapshot streams an archive of the replicated state.
func (s *Service) SaveSnapshot(_ *operatorv1.SaveSnapshotRequest, stream grpc.ServerStreamingServer[operatorv1.SnapshotChunk]) error {
	out := bufio.NewWriterSize(chunks.Writer(func(p []byte) error { return stream.Send(&operatorv1.SnapshotChunk{Data: p}) }), chunks.Size)
	meta, err := s.cfg.Snapshots.Save(stream.Context(), out)
	if err != nil {
		return err
	}
	if err := out.Flush(); err != nil {
		return err
	}
	s.recordAudit(stream.Context(), "snapshot.save", s.cfg.Name, fmt.Sprintf("revision %d", meta.Revision))
	if missing := meta.MissingBundles(); len(missing) > 0 {
		return stream.Send(&operatorv1.SnapshotChunk{MissingBundles: missing})
	}
	return nil
}

// RestoreSnapshot replaces the replicated state with an archive.
func (s *Service) RestoreSnapshot(stream grpc.ClientStreamingServer[operatorv1.SnapshotChunk, operatorv1.RestoreSnapshotResponse]) error {
	first, err := stream.Recv()
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	rest := chunks.Reader(func() ([]byte, error) {
		c, err := stream.Recv()
		return c.GetData(), err
	})
	in := io.MultiReader(bytes.NewReader(first.GetData()), rest)
	ctx := stream.Context()
	resp, err := s.cfg.Snapshots.Restore(ctx, in, backup.RestoreOptions{
		NewKeys: first.GetNewKeys(), Operator: roles.Caller(ctx).String(), Chain: roles.Chain(ctx),
	})
	if err != nil {
		return err
	}
	detail := fmt.Sprintf("revision %d, restore epoch %d", resp.GetRevision(), resp.GetRestoreEpoch())
	s.recordAudit(ctx, "snapshot.restore", s.cfg.Name, detail)
	return stream.SendAndClose(resp)
}
