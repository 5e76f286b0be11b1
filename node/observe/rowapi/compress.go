//go:build linux

package rowapi

import (
	"compress/gzip"
	"context"

	"google.golang.org/grpc"
	grpcgzip "google.golang.org/grpc/encoding/gzip"

	"trivet/rowset"
	"trivet/rowset/requestcount"
)

func init() {
	// Rows repeat their names so much that a higher level gains little. This fails only for an invalid level.
	_ = grpcgzip.SetLevel(gzip.BestSpeed)
}

// compressSummaries compresses the responses to a scan of the tables that summarize requests. Their size does not grow
// with the traffic, so that costs a node little, and "trivet top" reads them from all nodes at once.
func compressSummaries(ctx context.Context, table string) {
	if table != requestcount.Module && rowset.ModuleOf(table) == requestcount.Module {
		compressResponses(ctx)
	}
}

func compressResponses(ctx context.Context) {
	// This fails only for a client that does not accept gzip, which then gets plain responses.
	_ = grpc.SetSendCompressor(ctx, grpcgzip.Name)
}
