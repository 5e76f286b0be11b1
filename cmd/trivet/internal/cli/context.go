package cli

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/go-logr/logr"
	"github.com/spf13/cobra"
	"k8s.io/klog/v2"

	"trivet/client"
	_ "trivet/client/kubeconfig" // lets client.LoadContext read a kubeconfig
	"trivet/internal/auth/pki"
	"trivet/internal/output/render"
	"trivet/internal/rpc/dialer"
)

// signInTimeout is how long a credential plug-in may wait for the user.
const signInTimeout = 5 * time.Minute

// A certificate has one role, so on Kubernetes each command asks for the roles that it can use,
// most capable first.
var (
	readerRoles    = []client.Role{client.RoleOperator, client.RoleViewer, client.RoleClient}
	developerRoles = []client.Role{client.RoleOperator, client.RoleClient}
	operatorRoles  = []client.Role{client.RoleOperator}
	// By default, nodes do not let operators read logs or trace.
	debugRoles = []client.Role{client.RoleDebug, client.RoleOperator}
	// RowRoles may read rows and profiles. Each can read all that the next one can: a client reads
	// only what it observes, and the debug role does not see the state of modules.
	RowRoles = []client.Role{client.RoleOperator, client.RoleDebug, client.RoleClient}

	// changingVerbs are the subcommands of admin and module that need the operator role, although some begin with a read.
	changingVerbs = strings.Fields(`add allow create delete deny deploy drain pause push remove restore revoke rollback rotate set
		transfer undrain unset`)

	// commandRoles also applies to subcommands. The default is readerRoles.
	commandRoles = map[string][]client.Role{
		"debug":            debugRoles,
		"debug kubeconfig": operatorRoles,
		"debug load-image": operatorRoles,
		"intercept":        developerRoles,
		"stop":             developerRoles,
		"sql":              RowRoles,
		"module watch":     RowRoles,
		"connect":          developerRoles,
		"catch":            developerRoles,
		"replay":           developerRoles, // a viewer may not connect to the pod that --diff asks
		"run":              developerRoles,
		"profile":          RowRoles,
		"top":              RowRoles,
	}
)

// silenceKlog discards client-go's log, which repeats the errors that it returns.
var silenceKlog = sync.OnceFunc(func() { klog.SetLogger(logr.Discard()) })

// rolesFor returns the roles that cmd can use.
func rolesFor(cmd *cobra.Command) []client.Role {
	if cmd.Name() == "actors" && cmd.Flags().Changed("node") {
		return debugRoles
	}
	if path := strings.Fields(cmd.CommandPath()); len(path) > 2 && (path[1] == "admin" || path[1] == "module") &&
		slices.Contains(changingVerbs, cmd.Name()) {
		return operatorRoles
	}
	for ; cmd.HasParent(); cmd = cmd.Parent() {
		_, path, _ := strings.Cut(cmd.CommandPath(), " ")
		if roles, ok := commandRoles[path]; ok {
			return roles
		}
	}
	return readerRoles
}

// LoadOptions returns the global flags that select a cluster.
func (a *App) LoadOptions() client.LoadOptions {
	silenceKlog()
	return client.LoadOptions{
		Context: a.Flags.Context, Kubeconfig: a.Flags.kubeconfig, KubeContext: a.Flags.kubeContext,
		ManagerNamespace: a.Flags.managerNamespace, Roles: a.roles, NonInteractive: a.completing, Getenv: a.Getenv,
		ReadOnly: a.isReadOnly || a.completing,
	}
}

// ClusterArgs returns the flags with which a suggested command reaches the same cluster.
func (a *App) ClusterArgs() (args []string) {
	f, args := a.Flags, slices.Clone(a.clusterArgs)
	for _, flag := range [][2]string{
		{"context", f.Context}, {"kubeconfig", f.kubeconfig}, {"kube-context", f.kubeContext}, {"manager-namespace", f.managerNamespace},
	} {
		name, value := flag[0], flag[1]
		onCommandLine := slices.Contains(a.Args, "--"+name) || slices.Contains(a.Args, "--"+name+"="+value)
		if value != "" && onCommandLine {
			args = append(args, "--"+name, value)
		}
	}
	return args
}

// Context returns the selected context with --namespace and --server applied. It does
// not contact the cluster. The selection is made once, so a running command is not
// affected by "kubectl config use-context".
func (a *App) Context() (client.Context, error) { return a.context() }

func (a *App) loadContext() (client.Context, error) {
	opts := a.LoadOptions()
	if !a.completing {
		opts.Note = func(text string) { a.Printer().Notef("%s", text) }
	}
	c, err := client.LoadContext(opts)
	if err != nil {
		return client.Context{}, err
	}
	// The command would otherwise act on another cluster than the one that the user has named.
	if c.Kubernetes == nil && slices.Contains(a.ClusterArgs(), "--manager-namespace") {
		return client.Context{}, render.Usagef("--manager-namespace does not apply to context %s", c.Name).
			WithHint("add --context kubernetes to use the kubeconfig")
	}
	c.Namespace = cmp.Or(a.Flags.Namespace, c.Namespace, client.DefaultNamespace)
	if len(a.Flags.Servers) > 0 {
		c.Servers, c.Pinned = a.Flags.Servers, true
	}
	for _, s := range c.Servers {
		if err := dialer.ValidateAddress(s); err != nil {
			return client.Context{}, err
		}
	}
	return c, nil
}

// Login is like [App.Context], but also logs in if the cluster is on Kubernetes.
func (a *App) Login(ctx context.Context) (client.Context, error) {
	c, err := a.Context()
	if err != nil {
		return c, err
	}
	return c.Login(ctx)
}

// Identity returns the user's identity in the selected context.
func (a *App) Identity(ctx context.Context) (pki.ID, error) {
	c, err := a.Login(ctx)
	if err != nil {
		return pki.ID{}, err
	}
	if c.Kubernetes != nil {
		return pki.ParseID(c.Kubernetes.Identity)
	}
	src, err := Credentials(c)
	if err != nil {
		return pki.ID{}, err
	}
	return src.Credentials().ID, nil
}

// AwaitSignIn waits for the kubeconfig's credential plug-in, which may prompt the user.
// Dial reports any error.
func (a *App) AwaitSignIn(ctx context.Context) {
	if c, err := a.Context(); err == nil && c.Kubernetes != nil {
		ctx, cancel := context.WithTimeout(ctx, cmp.Or(a.Flags.Timeout, signInTimeout))
		defer cancel()
		_ = c.Kubernetes.Authenticate(ctx)
	}
}
