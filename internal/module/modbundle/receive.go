package modbundle

import (
	"context"
	"io"
	"time"

	"trivet/internal/rpc/chunks"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

// ChunkTimeout bounds how long a server may take to send or to take one chunk of a bundle. It may be waiting for its disk.
const ChunkTimeout = 30 * time.Second

// Receive downloads a bundle and its signature from a server. The caller must
// verify both.
func Receive(ctx context.Context, from modulesvc.ModulesClient, req *modulev1.PullRequest) (raw, signature []byte, err error) {
	ctx, watchdog := chunks.Watch(ctx, ChunkTimeout)
	defer watchdog.Stop()
	stream, err := from.Pull(ctx, req)
	if err != nil {
		return nil, nil, watchdog.Heard(err)
	}
	raw, err = io.ReadAll(io.LimitReader(chunks.Reader(func() ([]byte, error) {
		m, err := stream.Recv()
		if len(m.GetSignature()) > 0 {
			signature = m.GetSignature()
		}
		return m.GetData(), watchdog.Heard(err)
	}), MaxSize+1))
	return raw, signature, err
}
