package client

import (
	"cmp"
	"os"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// KubernetesContext is the name of the built-in context that follows the current context
// of the kubeconfig.
const KubernetesContext = "kubernetes"

// LoadOptions configures [LoadContext]. The zero value selects the same cluster as the
// trivet command without flags.
type LoadOptions struct {
	// Context names a context of the context file or, failing that, of the kubeconfig.
	Context string
	// Kubeconfig is the path of a kubeconfig, in place of $KUBECONFIG or ~/.kube/config.
	Kubeconfig string
	// KubeContext names a context of the kubeconfig.
	KubeContext string
	// ManagerNamespace is the Kubernetes namespace of trivet. It is discovered by default.
	ManagerNamespace string
	// Roles lists the roles to log in with on Kubernetes. The first one that the user has
	// applies. The default is RoleOperator, RoleClient.
	Roles []Role
	// NonInteractive withholds standard input from credential plug-ins.
	NonInteractive bool
	// Getenv defaults to [os.Getenv].
	Getenv func(string) string
}

// LoadContext selects a cluster without contacting it. The first of these applies:
//
//  1. the kubeconfig, if opts.Kubeconfig or opts.KubeContext is set
//  2. opts.Context
//  3. the current context of the file at [DefaultPath]
//  4. the current context of the kubeconfig
//  5. the ServiceAccount of the calling pod
//
// If $TRIVET_CONFIG names a missing file, LoadContext fails instead of going on to the
// kubeconfig: a command meant for a development cluster must not reach a real one.
func LoadContext(opts LoadOptions) (Context, error) {
	if opts.Getenv == nil {
		opts.Getenv = os.Getenv
	}
	c, err := selectContext(opts)
	c.getenv = opts.Getenv
	return c, err
}

func selectContext(opts LoadOptions) (Context, error) {
	if opts.Context != "" && opts.Context != KubernetesContext && opts.KubeContext != "" {
		return Context{}, errs.Errorf(codes.InvalidArgument,
			"both context %q and Kubernetes context %q are selected", opts.Context, opts.KubeContext).
			WithHint("use either --context or --kube-context")
	}
	if opts.Kubeconfig != "" || opts.KubeContext != "" {
		return loadKubernetes(opts)
	}
	file, fileErr := loadDefaultFile(opts)
	file = cmp.Or(file, new(File)) // a missing file has no contexts
	if fileErr != nil && Reason(fileErr) != ReasonNoContext {
		return Context{}, fileErr
	}
	c, err := file.Get(opts.Context)
	if err == nil {
		return c, nil
	}
	err = cmp.Or(fileErr, err)
	switch {
	case cmp.Or(opts.Context, file.CurrentContext) == KubernetesContext:
		return loadKubernetes(opts)
	case opts.Context == "" && (len(file.Contexts) > 0 || opts.Getenv("TRIVET_CONFIG") != ""):
		// The user has set up trivet's own contexts, and the kubeconfig may lead to another
		// cluster.
		return Context{}, err
	}
	c, kubeErr := loadKubernetes(opts)
	switch {
	case Reason(kubeErr) != ReasonNoKubeconfig:
		return c, kubeErr
	case fileErr == nil:
		// Neither source has the context, and the file's error is the more specific one.
		return Context{}, err
	}
	return Context{}, errs.New(codes.NotFound, ReasonNoContext, "no context file, and %w", kubeErr).
		WithHint("%s; for a cluster without Kubernetes, run trivet login or trivet dev", Details(kubeErr).Hint)
}

// loadDefaultFile reads the context file.
func loadDefaultFile(opts LoadOptions) (*File, error) {
	path, err := DefaultPath(opts.Getenv)
	if err != nil {
		return nil, err
	}
	return LoadFile(path)
}
