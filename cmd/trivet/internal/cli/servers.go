package cli

import (
	"context"
	"sync"
	"time"

	"trivet/client"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// ForEachServer connects to each server in c without failover and calls fn
// concurrently, passing either a client or the connection error. If perServer is
// positive, it limits the time spent on each server.
func ForEachServer(ctx context.Context, c client.Context, perServer time.Duration, fn func(ctx context.Context, i int, api operatorsvc.OperatorClient, err error)) error {
	if err := c.Validate(); err != nil {
		return err
	}
	var wg sync.WaitGroup
	for i, addr := range c.Servers {
		wg.Go(func() {
			ctx := ctx
			if perServer > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, perServer)
				defer cancel()
			}
			one := c
			one.Servers = []string{addr}
			pool, err := client.Dial(ctx, one, client.Options{OutageTimeout: -1, Consistency: client.Stale})
			if err != nil {
				fn(ctx, i, nil, err)
				return
			}
			defer pool.Close()
			fn(ctx, i, operatorsvc.NewOperatorClient(pool), nil)
		})
	}
	wg.Wait()
	return nil
}

// ProbeTimeout limits a request to a single server, so that a hung server does not
// block a command.
const ProbeTimeout = 3 * time.Second
