package modbundle

import (
	"context"
	"io"
	"time"

	"trivet/internal/rpc/chunks"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

// ReceiveTimeout bounds how long a server may take to send a bundle.
const ReceiveTimeout = 30 * time.Second

// Receive downloads a bundle and its signature from a server. The caller must
// verify both.
func Receive(ctx context.Context, from modulesvc.ModulesClient, req *modulev1.PullRequest) (raw, signature []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, ReceiveTimeout)
	defer cancel()
	stream, err := from.Pull(ctx, req)
	if err != nil {
		return nil, nil, err
	}
	raw, err = io.ReadAll(io.LimitReader(chunks.Reader(func() ([]byte, error) {
		m, err := stream.Recv()
		if len(m.GetSignature()) > 0 {
			signature = m.GetSignature()
		}
		return m.GetData(), err
	}), MaxSize+1))
	return raw, signature, err
}
