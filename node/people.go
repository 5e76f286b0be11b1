package node

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"sync"

	"trivet/internal/pki"
	"trivet/node/control"
	nodedebug "trivet/node/debug"
	"trivet/node/module/rowapi"
	"trivet/node/relayclient"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
)

// peopleOffers is how many connections for a service wait at each relay.
const peopleOffers = 2

// askPasses asks a server for what has a service be reached.
type askPasses func(context.Context, carriersvc.CarriersClient) (*carrierv1.GetPassesResponse, error)

// atRelays returns a listener whose connections are those of people who come to a service
// through the servers, until ctx ends. TLS is still to be spoken on them.
func atRelays(ctx context.Context, wg *sync.WaitGroup, pool *control.Pool, logger *slog.Logger, ask askPasses) net.Listener {
	ln := relayclient.NewListener()
	wg.Go(func() {
		relayclient.New(relayclient.Config{
			Offers: peopleOffers, Pool: pool, Serve: ln.Serve, Logger: logger,
			Ask: func(ctx context.Context, server carriersvc.CarriersClient, _ int32) (*carrierv1.GetPassesResponse, error) {
				return ask(ctx, server)
			},
		}).Run(ctx)
	})
	return ln
}

// serveRelayed serves people who come through the servers, with certificates, until
// ctx ends.
func (d *debugger) serveRelayed(ctx context.Context, service *nodedebug.Service) error {
	pool, certs, err := toManager(ctx, d.cfg, d.logger, d.wg)
	if err != nil {
		return err
	}
	defer pool.Close()
	ln := atRelays(ctx, d.wg, pool, d.logger, func(ctx context.Context, server carriersvc.CarriersClient) (*carrierv1.GetPassesResponse, error) {
		return server.GetDebugPasses(ctx, new(carrierv1.GetDebugPassesRequest))
	})
	people := pki.Policy{ALPN: []string{"h2"}, Roles: []pki.Role{pki.RoleDebug, pki.RoleOperator}}
	return service.Serve(ctx, tls.NewListener(ln, pki.ServerConfig(certs, people)))
}

// serveRows does the same for the rows of modules. Its error does not end the modules.
func (m *moduleRunner) serveRows(ctx context.Context, pool *control.Pool, certs *pki.Source) {
	ln := atRelays(ctx, m.wg, pool, m.logger, func(ctx context.Context, server carriersvc.CarriersClient) (*carrierv1.GetPassesResponse, error) {
		return server.GetRowPasses(ctx, new(carrierv1.GetRowPassesRequest))
	})
	service := rowapi.New(rowapi.Config{Rows: m.rows, Runs: &m.runs, Logger: m.logger})
	if err := service.Serve(ctx, ln, certs); err != nil {
		m.logger.Error("nobody can see the rows of this node", "err", err)
	}
}
