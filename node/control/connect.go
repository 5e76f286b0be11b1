//go:build linux

package control

import (
	"context"
	"hash/crc32"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/metadata"

	"trivet/internal/auth/pki"
	"trivet/internal/rpc/dialer"
	"trivet/internal/rpc/serverpool"
	"trivet/internal/timing/tick"
)

const (
	// reloadInterval is how often Connect rereads the node's credentials.
	reloadInterval = time.Minute
	// dueReloadInterval replaces it while they need renewing. After a suspension, a step of the
	// clock or the retirement of their issuer, they may already be useless.
	dueReloadInterval = 2 * time.Second
)

// RotateServers returns servers in an order that depends on the node's name, so that nodes which share one
// configuration spread over the servers.
func RotateServers(servers []string, node string) []string {
	first := int(crc32.ChecksumIEEE([]byte(node)) % uint32(len(servers)))
	return slices.Concat(servers[first:], servers[:first])
}

// PoolConfig returns the configuration of a node process's server pool.
func PoolConfig(
	servers []string, bootID string, learned *serverpool.AddressBook, certs *pki.Source, logger *slog.Logger,
) serverpool.Config {
	return serverpool.Config{
		Servers:     servers,
		Learned:     learned,
		Credentials: serverpool.MutualTLS(certs),
		// Fail fast: inbound connections and shutdown must not wait for the manager.
		OutageTimeout: -1,
		Heartbeats:    true,
		Logger:        logger,
		AddMetadata: func(ctx context.Context) context.Context {
			return metadata.AppendToOutgoingContext(ctx, serverpool.MetaNodeBoot, bootID)
		},
	}
}

// Connect returns a pool, which the caller must close, for a process that does not renew the node's
// certificate. It loads the credentials from credentialsDir and starts a
// goroutine in wg that picks up renewals until ctx is done.
func Connect(
	ctx context.Context, wg *sync.WaitGroup, servers []string, bootID, stateDir, credentialsDir string, logger *slog.Logger,
) (*serverpool.Pool, *pki.Source, error) {
	certs, err := pki.OpenSource(credentialsDir)
	if err != nil {
		return nil, nil, err
	}
	dialer.KeepAddresses(stateDir)
	pool, err := serverpool.New(PoolConfig(servers, bootID, serverpool.OpenAddressBook(stateDir), certs, logger))
	if err != nil {
		return nil, nil, err
	}
	wg.Go(func() { followRenewals(ctx, certs, logger) })
	return pool, certs, nil
}

func followRenewals(ctx context.Context, certs *pki.Source, logger *slog.Logger) {
	for last := time.Now(); tick.Wait(ctx, dueReloadInterval) == nil; {
		if time.Since(last) >= reloadInterval {
			last = time.Now()
			if err := certs.Reload(); err != nil {
				logger.Warn("failed to reload certificate; keeping the current one", "err", err)
			}
		} else if certs.Credentials().IsDue(certs.Now()) || certs.MustRenew() || certs.IsRevoked() {
			_ = certs.Reload() // the regular reload reports a failure that lasts
		}
	}
}
