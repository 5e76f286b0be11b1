package relayclient

import (
	"context"
	"log/slog"
	"net"
	"sync"

	"trivet/internal/serverpool"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
)

// ListenDebug listens at the relays for connections to the debug service.
func ListenDebug(ctx context.Context, wg *sync.WaitGroup, pool *serverpool.Pool, logger *slog.Logger) net.Listener {
	return listen(ctx, wg, Config{Pool: pool, Logger: logger, Ask: func(ctx context.Context, c carriersvc.CarriersClient, _ int32) (*carrierv1.GetPassesResponse, error) {
		return c.GetDebugPasses(ctx, new(carrierv1.GetDebugPassesRequest))
	}})
}

// ListenRows listens at the relays for connections to the row service.
func ListenRows(ctx context.Context, wg *sync.WaitGroup, pool *serverpool.Pool, logger *slog.Logger) net.Listener {
	return listen(ctx, wg, Config{Pool: pool, Logger: logger, Ask: func(ctx context.Context, c carriersvc.CarriersClient, _ int32) (*carrierv1.GetPassesResponse, error) {
		return c.GetRowPasses(ctx, new(carrierv1.GetRowPassesRequest))
	}})
}

func listen(ctx context.Context, wg *sync.WaitGroup, cfg Config) net.Listener {
	ln := NewListener()
	cfg.Offers, cfg.Serve = 2, ln.Serve
	wg.Go(func() { New(cfg).Run(ctx) })
	return ln
}
