package client

import (
	"cmp"
	"os"
	"path/filepath"

	"google.golang.org/grpc/codes"

	"trivet/internal/devdir"
	"trivet/internal/errs"
)

// KubernetesContext is the name of the built-in context that follows the current context
// of the kubeconfig.
const KubernetesContext = "kubernetes"

// DevContext is the name of the built-in context for the cluster that "trivet dev" runs without --dir.
const DevContext = "trivet-dev"

// LoadOptions configures [LoadContext]. In a program that imports [trivet/client/kubeconfig],
// the zero value selects the same cluster as the trivet command without flags.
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
	// ReadOnly promises that the caller changes nothing. It may then get the Kubernetes cluster in place of a
	// "trivet dev" that has stopped.
	ReadOnly bool
	// Note, if set, receives a sentence that says which cluster was selected, if the user may expect another.
	Note func(string)
	// Getenv defaults to [os.Getenv].
	Getenv func(string) string
}

// LoadContext selects a cluster without contacting it. The first of these applies:
//
//  1. the kubeconfig, if opts.Kubeconfig or opts.KubeContext is set
//  2. opts.Context
//  3. the current context of the file at [DefaultPath]
//  4. a running "trivet dev"
//  5. the current context of the kubeconfig
//  6. the ServiceAccount of the calling pod
//
// The kubeconfig and the ServiceAccount apply only if the program imports [trivet/client/kubeconfig].
//
// If $TRIVET_CONFIG names a missing file, LoadContext fails instead of going on to the
// kubeconfig: a command meant for a development cluster must not reach a real one.
func LoadContext(opts LoadOptions) (Context, error) {
	if opts.Getenv == nil {
		opts.Getenv = os.Getenv
	}
	if opts.Note == nil {
		opts.Note = func(string) {}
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
	return selectFromFile(opts, file, fileErr)
}

// selectFromFile goes on to the other sources if file has no answer. fileErr is set if the file is missing.
func selectFromFile(opts LoadOptions, file *File, fileErr error) (Context, error) {
	name := cmp.Or(opts.Context, file.CurrentContext)
	isPlain := opts.Context == "" && opts.Getenv("TRIVET_CONFIG") == ""
	if isPlain && name != "" && name != DevContext && devdir.IsRunning(devdir.Default(opts.Getenv)) {
		opts.Note("Using your current context " + name + ". To use trivet dev instead, run: trivet context use " + DevContext)
	}
	c, err := file.Get(opts.Context)
	if err == nil {
		return c, nil
	}
	err = cmp.Or(fileErr, err)
	switch {
	case name == KubernetesContext:
		return loadKubernetes(opts)
	case name == DevContext:
		return loadDev(opts)
	case opts.Context == "" && (len(file.Contexts) > 0 || !isPlain):
		// The user has set up trivet's own contexts, and the kubeconfig may lead to another
		// cluster.
		return Context{}, err
	case isPlain && devdir.Exists(devdir.Default(opts.Getenv)):
		return chooseDevOrKubernetes(opts)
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

// chooseDevOrKubernetes selects the cluster for a user of "trivet dev" who has chosen no context.
func chooseDevOrKubernetes(opts LoadOptions) (Context, error) {
	kube, err := loadKubernetes(opts)
	switch {
	case err != nil:
		return loadDev(opts)
	case devdir.IsRunning(devdir.Default(opts.Getenv)):
		opts.Note("Using trivet dev. For " + kube.DescribeCluster() + ", add --context " + KubernetesContext + ".")
		return loadDev(opts)
	case opts.ReadOnly:
		opts.Note("Using " + kube.DescribeCluster() + ", because trivet dev is not running.")
		return kube, nil
	}
	return Context{}, errs.New(codes.FailedPrecondition, ReasonNoContext,
		"trivet dev is not running, and this command would make changes in %s", kube.DescribeCluster()).
		WithHint("start trivet dev again; or, to use Kubernetes, add --context %s or run: trivet context use %[1]s", KubernetesContext)
}

func loadDev(opts LoadOptions) (Context, error) {
	dir := devdir.Default(opts.Getenv)
	if !devdir.IsRunning(dir) {
		return Context{}, errs.New(codes.NotFound, ReasonNoContext, "trivet dev is not running").
			WithHint("start it, or choose another cluster from: trivet context list")
	}
	if err := devdir.Check(dir); err != nil {
		return Context{}, err
	}
	file, err := LoadFile(filepath.Join(dir, devdir.ContextFile))
	if err != nil {
		return Context{}, err
	}
	return file.Get("")
}

// loadDefaultFile reads the context file.
func loadDefaultFile(opts LoadOptions) (*File, error) {
	path, err := DefaultPath(opts.Getenv)
	if err != nil {
		return nil, err
	}
	return LoadFile(path)
}
