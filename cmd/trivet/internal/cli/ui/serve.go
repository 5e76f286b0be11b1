package ui

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/intercept"
	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/cmd/trivet/internal/cli/ui/console/apppages"
	"trivet/cmd/trivet/internal/cli/ui/console/clusterpages"
	"trivet/cmd/trivet/internal/cli/ui/console/modulepages"
	"trivet/cmd/trivet/internal/cli/ui/console/requestpages"
	"trivet/internal/errs"
	"trivet/internal/kube/kubeaccess"
	"trivet/internal/kube/kubelogin"
	"trivet/local/requests/catch"
)

// newSections returns the console's sections in the order of the navigation.
func newSections(a *cli.App) []console.Section {
	readMask := func() ([]string, error) { return new(intercept.ProjectOptions).ReadMask(a) }
	return []console.Section{
		apppages.New(a.Flags.Namespace),
		requestpages.New(a.StateDir, func() (catch.Config, error) { return configureCatch(a) }, readMask),
		clusterpages.New(a.Flags.Namespace),
		modulepages.New(),
	}
}

func configureCatch(a *cli.App) (catch.Config, error) {
	c, contextErr := a.Context()
	dir, dirErr := a.StateDir()
	return catch.Config{Context: c, StateDir: dir, UserName: a.UserName()}, cmp.Or(contextErr, dirErr)
}

// Serve connects to the selected cluster and serves the console on a free loopback port
// until ctx is done. It calls ready with a login link once the port is open.
func Serve(ctx context.Context, a *cli.App, ready func(link string)) error {
	return serve(ctx, a, console.Config{}, func(s *console.Server) { ready(s.NewLink("")) })
}

// serve is like [Serve] with a configuration that only says where to listen.
func serve(ctx context.Context, a *cli.App, cfg console.Config, ready func(*console.Server)) error {
	if err := connect(ctx, a, &cfg); err != nil {
		return err
	}
	defer cfg.Pool.Close()
	pools := &poolSet{app: a, byRoles: make(map[string]*client.Pool)}
	defer pools.close()
	cfg.Login, cfg.Sections, cfg.ClusterArgs = pools.get, newSections(a), a.ClusterArgs()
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

// connect fills in the part of the configuration that describes the cluster and the user.
func connect(ctx context.Context, a *cli.App, cfg *console.Config) error {
	ctx, cancel := a.Timeout(ctx)
	defer cancel()
	c, err := a.Context()
	if err != nil {
		return err
	}
	cfg.Context = c.Name
	if c.Kubernetes != nil {
		cfg.Context = cmp.Or(c.Kubernetes.Context, c.Name)
		opts := kubelogin.Options{Kubeconfig: a.LoadOptions().Kubeconfig, Context: c.Kubernetes.Context, Getenv: a.Getenv}
		cfg.Kubernetes, err = kubeaccess.Load(opts)
		if err != nil {
			return err
		}
	}
	cfg.Identity, err = a.Identity(ctx)
	if err != nil {
		return err
	}
	cfg.Pool, err = a.Dial(ctx)
	return err
}

// A poolSet logs in to Kubernetes with further roles, each time on first use.
type poolSet struct {
	app *cli.App

	mu      sync.Mutex
	byRoles map[string]*client.Pool
}

func (s *poolSet) get(ctx context.Context, roles []client.Role) (*client.Pool, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := fmt.Sprint(roles)
	if pool := s.byRoles[key]; pool != nil {
		return pool, nil
	}
	c, err := s.app.Context()
	if err != nil {
		return nil, err
	}
	pool, err := client.Dial(ctx, c.WithRoles(roles...), client.Options{})
	if err == nil {
		s.byRoles[key] = pool
	}
	return pool, err
}

func (s *poolSet) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, pool := range s.byRoles {
		pool.Close()
	}
}
