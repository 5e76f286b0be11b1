package client

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube/kubelogin"
	"trivet/internal/rpc/serverpool"
)

// A Role determines the calls that a user may make.
type Role string

// The roles of users. On Kubernetes, every user has RoleClient, and RBAC grants the other roles.
const (
	RoleClient   = Role(pki.RoleClient)   // intercepts and port forwarding
	RoleViewer   = Role(pki.RoleViewer)   // read-only access to the whole cluster
	RoleDebug    = Role(pki.RoleDebug)    // the debug service of nodes
	RoleOperator = Role(pki.RoleOperator) // all calls
)

const (
	// forwardStagger is the least delay that a hung server adds to a command on Kubernetes,
	// where users cannot reorder the servers. It is that of RFC 8305.
	forwardStagger = 250 * time.Millisecond
	// preparedCarriers is the number of connections that a new session opens for its
	// carriers, before it knows how many nodes it needs.
	preparedCarriers = 2
)

// Kubernetes describes a cluster that is reached through its API server. Obtain one from
// [LoadContext]. Its fields are for display only.
type Kubernetes struct {
	// Context names the context of the kubeconfig. It is empty in a pod without one.
	Context string `json:"context,omitempty"`
	// Server is the URL of the API server.
	Server string `json:"server"`
	// User names the user entry of the kubeconfig or, after [Context.Login], the
	// authenticated user.
	User string `json:"user,omitempty"`
	// ManagerNamespace, Role and Identity, a SPIFFE URI, are set by [Context.Login].
	ManagerNamespace string `json:"managerNamespace,omitempty"`
	Role             Role   `json:"role,omitempty"`
	Identity         string `json:"identity,omitempty"`

	cluster kubelogin.Cluster
	roles   []pki.Role
	login   kubelogin.Login // nil before Context.Login
}

func loadKubernetes(opts LoadOptions) (Context, error) {
	if kubelogin.Load == nil {
		return Context{}, errs.New(codes.NotFound, ReasonNoKubeconfig, "this program cannot read a kubeconfig").
			WithHint(`add import _ "trivet/client/kubeconfig" to the program`)
	}
	if opts.Context != KubernetesContext {
		opts.KubeContext = cmp.Or(opts.KubeContext, opts.Context)
	}
	cluster, entry, err := kubelogin.Load(kubelogin.Options{
		Kubeconfig: opts.Kubeconfig, Context: opts.KubeContext, ManagerNamespace: opts.ManagerNamespace,
		NonInteractive: opts.NonInteractive, Getenv: opts.Getenv,
	})
	if err != nil {
		return Context{}, err
	}
	k := &Kubernetes{Context: entry.Context, Server: entry.Server, User: entry.User, cluster: cluster}
	if len(opts.Roles) == 0 {
		opts.Roles = []Role{RoleOperator, RoleClient}
	}
	return Context{Name: KubernetesContext, Namespace: entry.Namespace, Kubernetes: k}.WithRoles(opts.Roles...), nil
}

// Authenticate runs the kubeconfig's credential plug-in, if any. [Dial] does so too; call
// Authenticate first to give the user more time to sign in than Dial has.
func (k *Kubernetes) Authenticate(ctx context.Context) error { return k.cluster.Authenticate(ctx) }

// Login finds trivet in the Kubernetes cluster of c and logs in. It returns a copy of c
// that lists the servers and describes the user. Other contexts are returned unchanged.
// [Dial] logs in by itself; call Login to share one login among several pools.
func (c Context) Login(ctx context.Context) (Context, error) {
	if c.Kubernetes == nil || c.Kubernetes.login != nil {
		return c, nil
	}
	if err := c.Validate(); err != nil {
		return c, err
	}
	login, err := c.Kubernetes.cluster.Login(ctx, c.loginRequest())
	if err != nil {
		return c, err
	}
	c = c.withAccount(login.Account())
	c.Kubernetes.login = login
	return c, nil
}

// WithRoles returns a copy of c that logs in to Kubernetes with the first of roles that the
// user has. Other contexts are returned unchanged.
func (c Context) WithRoles(roles ...Role) Context {
	if k := c.Kubernetes; k != nil {
		c.Kubernetes = &Kubernetes{Context: k.Context, Server: k.Server, User: k.User, cluster: k.cluster}
		for _, role := range roles {
			c.Kubernetes.roles = append(c.Kubernetes.roles, pki.Role(role))
		}
	}
	return c
}

func (c Context) loginRequest() kubelogin.Request {
	return kubelogin.Request{Roles: c.Kubernetes.roles, Namespace: cmp.Or(c.Namespace, DefaultNamespace)}
}

// withAccount returns a copy of c, with its own Kubernetes, that describes the user and lists the servers.
func (c Context) withAccount(account kubelogin.Account) Context {
	k, id := *c.Kubernetes, account.Source.Credentials().ID
	k.User, k.ManagerNamespace, k.Role, k.Identity = account.User, account.ManagerNamespace, Role(id.Role), id.String()
	c.Kubernetes = &k
	if len(c.Servers) == 0 {
		c.Servers = slices.Clone(account.Servers)
	}
	return c
}

// useKubernetes logs in and routes the pool's connections through the API server. It
// returns the part of the pool's configuration that depends on that.
func (p *Pool) useKubernetes(ctx context.Context, c Context) (cfg serverpool.Config, err error) {
	if k := c.Kubernetes; k.login != nil {
		p.kubernetes = k.login.NewDialer(p.opts.Dialer)
	} else {
		conns := 1
		if p.opts.expectsRelay(c) {
			conns++
		}
		p.kubernetes, err = k.cluster.Connect(ctx, c.loginRequest(), p.opts.Dialer, conns)
		if err != nil {
			return cfg, err
		}
	}
	account := p.kubernetes.Account()
	p.source, p.opts.Dialer = account.Source, p.kubernetes
	p.renewal.Go(func() {
		defer p.kubernetes.Close()
		p.kubernetes.KeepFresh(p.ctx, p.opts.Log)
	})
	creds := serverpool.MutualTLS(p.source)
	creds.Explain = func(err error) error {
		err = pki.ExplainHandshake(err, p.source)
		if errs.Code(err) == codes.Unauthenticated || errs.Reason(err) == pki.ReasonRefused {
			p.kubernetes.ReportRejection()
		}
		return err
	}
	return serverpool.Config{
		Servers: c.withAccount(account).Servers, Credentials: creds, DialStagger: forwardStagger, Patience: p.kubernetes.Patience,
	}, nil
}

// prepareRelays starts to open n connections to the relay that carriers try first.
func (p *Pool) prepareRelays(n int) {
	if p.kubernetes == nil {
		return
	}
	for range n {
		p.kubernetes.Prepare(p.servers.Addresses()[0])
	}
}
