package node

import (
	"context"
	"crypto/tls"

	"trivet/internal/pki"
	"trivet/node/control"
	nodedebug "trivet/node/debug"
	"trivet/node/relayclient"
)

// serveRelayed serves people who come through the servers, with certificates, until
// ctx ends.
func (d *debugger) serveRelayed(ctx context.Context, service *nodedebug.Service) error {
	pool, certs, err := control.Connect(ctx, d.wg, d.cfg.Servers, d.cfg.Bundle, d.logger)
	if err != nil {
		return err
	}
	defer pool.Close()
	ln := relayclient.ListenDebug(ctx, d.wg, pool, d.logger)
	people := pki.Policy{ALPN: []string{"h2"}, Roles: []pki.Role{pki.RoleDebug, pki.RoleOperator}}
	return service.Serve(ctx, tls.NewListener(ln, pki.ServerConfig(certs, people)))
}
