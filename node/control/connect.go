package control

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/pki"
)

// Connect connects a kept process to the servers, until ctx ends. The caller closes the
// pool.
func Connect(ctx context.Context, wg *sync.WaitGroup, servers []string, credentials string, logger *slog.Logger) (*Pool, *pki.Source, error) {
	certs, err := pki.OpenSource(credentials)
	if err != nil {
		return nil, nil, err
	}
	conf := pki.ClientConfig(certs, pki.Policy{ALPN: []string{"h2"}, Roles: []pki.Role{pki.RoleServer}})
	pool, err := NewPool(PoolConfig{
		Servers: servers, Logger: logger,
		// The traffic process shows them for the node.
		Metrics: NewMetrics(prometheus.NewRegistry()),
		Dial:    DialTLS(conf, func(err error) error { return pki.ExplainHandshake(err, certs) }),
	})
	if err != nil {
		return nil, nil, err
	}
	wg.Go(func() { pool.Run(ctx) })
	wg.Go(func() { followCertificate(ctx, certs, logger) })
	return pool, certs, nil
}

// followCertificate reads the certificate again now and then: the traffic process
// renews it.
func followCertificate(ctx context.Context, certs *pki.Source, logger *slog.Logger) {
	tick := time.NewTicker(time.Minute)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		if err := certs.Reload(); err != nil {
			logger.Warn("certificate was not read again, the old one stays", "err", err)
		}
	}
}
