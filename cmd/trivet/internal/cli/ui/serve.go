package ui

import (
	"cmp"
	"context"
	"errors"
	"net"
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/console"
	"trivet/console/clusterpages"
	"trivet/console/modulepages"
	"trivet/console/requestpages"
	"trivet/internal/errs"
)

// newSections returns the console's sections in the order of the navigation.
func newSections(a *cli.App) []console.Section {
	return []console.Section{
		clusterpages.New(a.Flags.Namespace),

		// Develop
		requestpages.New(a.StateDir),

		// Observe
		modulepages.New(),
	}
}

// Serve connects to the selected cluster and serves the console on a loopback port, or a
// free one if port is 0, until ctx is done. It calls ready once the port is open.
func Serve(ctx context.Context, a *cli.App, port int, ready func(*console.Server)) error {
	cfg, err := connect(ctx, a)
	if err != nil {
		return err
	}
	defer cfg.Pool.Close()
	debug := debugPool{app: a, main: cfg.Pool}
	defer debug.close()
	cfg.Port, cfg.DebugPool, cfg.Sections = port, debug.get, newSections(a)
	cfg.PrintLink = func(link string) { printLink(a, link) }
	server, err := console.Listen(cfg)
	if _, ok := errors.AsType[*net.OpError](err); ok {
		return errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint("omit --port to use a free port")
	}
	if err != nil {
		return err
	}
	ready(server)
	return server.Serve(ctx)
}

// connect returns the part of the configuration that describes the cluster and the user.
func connect(ctx context.Context, a *cli.App) (cfg console.Config, err error) {
	ctx, cancel := a.Timeout(ctx)
	defer cancel()
	c, err := a.Context()
	if err != nil {
		return cfg, err
	}
	cfg.Context = c.Name
	if c.Kubernetes != nil {
		cfg.Context = cmp.Or(c.Kubernetes.Context, c.Name)
	}
	cfg.Identity, err = a.Identity(ctx)
	if err != nil {
		return cfg, err
	}
	cfg.Pool, err = a.Dial(ctx)
	return cfg, err
}

// A debugPool logs in a second time on first use, because a certificate has one role and
// a Kubernetes user can have several.
type debugPool struct {
	app  *cli.App
	main *client.Pool

	mu   sync.Mutex
	pool *client.Pool
}

func (d *debugPool) get(ctx context.Context) (*client.Pool, error) {
	c, err := d.app.Context()
	if err != nil || c.Kubernetes == nil {
		return d.main, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.pool == nil {
		d.pool, err = client.Dial(ctx, c.WithRoles(client.RoleDebug, client.RoleOperator, client.RoleClient), client.Options{})
	}
	return d.pool, err
}

func (d *debugPool) close() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.pool != nil {
		d.pool.Close()
	}
}
