package kubeaccess

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"
	"google.golang.org/grpc/codes"
	"k8s.io/apimachinery/pkg/util/validation"
	_ "k8s.io/client-go/plugin/pkg/client/auth/oidc" // kubectl's only built-in auth-provider
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"

	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/kube/kubelogin"
	"trivet/internal/sys/fsutil"
)

const (
	// maxKubeconfigBytes has room for thousands of clusters with their certificates.
	maxKubeconfigBytes = 64 << 20
	// pluginRetryDelay keeps reconnects from running a failing plug-in continuously.
	pluginRetryDelay = 10 * time.Second
	podNamespaceFile = "/var/run/secrets/kubernetes.io/serviceaccount/namespace"
)

// A Cluster is one context of a kubeconfig. It is safe for concurrent use.
type Cluster struct {
	kubelogin.Entry

	opts   kubelogin.Options
	client atomic.Pointer[kubeapi.Client]
	cache  cache

	plugin         singleflight.Group
	pluginErr      error // guarded by plugin
	pluginFailedAt time.Time
}

// Load reads the kubeconfig by kubectl's rules. It does not contact the cluster. The
// error has [kube.ReasonNoKubeconfig] if there is no such context and no ServiceAccount.
func Load(opts kubelogin.Options) (*Cluster, error) {
	if ns := opts.ManagerNamespace; ns != "" && validation.IsDNS1123Label(ns) != nil {
		return nil, errs.Errorf(codes.InvalidArgument, "invalid manager namespace %q", ns).
			WithHint("find the namespace with `helm list --all-namespaces`")
	}
	c := &Cluster{opts: opts, cache: newCache(opts.Getenv)}
	config, err := c.readConfig()
	if err != nil {
		return nil, err
	}
	config.WarningHandler = rest.NoWarnings{}
	if config.ExecProvider != nil {
		config.ExecProvider.StdinUnavailable = opts.NonInteractive
	}
	client, err := kubeapi.NewClient(config)
	if err != nil {
		return nil, badKubeconfig(err)
	}
	c.Server = config.Host
	c.client.Store(client)
	return c, nil
}

func (c *Cluster) readConfig() (*rest.Config, error) {
	getenv := c.opts.Getenv
	rules := &clientcmd.ClientConfigLoadingRules{ExplicitPath: c.opts.Kubeconfig, Precedence: filepath.SplitList(getenv("KUBECONFIG"))}
	if home := homeDir(getenv); len(rules.Precedence) == 0 && home != "" {
		rules.Precedence = []string{filepath.Join(home, ".kube", "config")}
	}
	for _, path := range rules.GetLoadingPrecedence() {
		if info, err := os.Stat(path); err == nil && info.Size() > maxKubeconfigBytes {
			return nil, badKubeconfig(fmt.Errorf("%s: %w", path, &fsutil.TooLargeError{LimitBytes: maxKubeconfigBytes}))
		}
	}
	file, err := rules.Load()
	if err != nil {
		return nil, badKubeconfig(err)
	}
	c.Context = cmp.Or(c.opts.Context, file.CurrentContext)
	entry, names := file.Contexts[c.Context], strings.Join(slices.Sorted(maps.Keys(file.Contexts)), ", ")
	switch {
	case entry != nil:
		// The context exists.
	case c.Context != "":
		return nil, errs.New(codes.NotFound, kube.ReasonNoKubeconfig, "the kubeconfig has no context %q", c.Context).
			WithHint("available Kubernetes contexts: %s", cmp.Or(names, "none"))
	case names != "":
		return nil, errs.Errorf(codes.InvalidArgument, "the kubeconfig has no current context").
			WithHint("pass --kube-context or run `kubectl config use-context` with one of: %s", names)
	case c.opts.Kubeconfig == "" && getenv("KUBERNETES_SERVICE_HOST") != "":
		return c.readPodConfig()
	default:
		paths := cmp.Or(strings.Join(rules.GetLoadingPrecedence(), ", "), "~/.kube/config")
		return nil, errs.New(codes.NotFound, kube.ReasonNoKubeconfig, "no kubeconfig at %s", paths).
			WithHint("set KUBECONFIG or pass --kubeconfig")
	}
	c.User, c.Namespace = entry.AuthInfo, cmp.Or(entry.Namespace, "default")
	config, err := clientcmd.NewNonInteractiveClientConfig(*file, c.Context, &clientcmd.ConfigOverrides{}, rules).ClientConfig()
	if err != nil {
		return nil, badKubeconfig(err)
	}
	return config, nil
}

func (c *Cluster) readPodConfig() (*rest.Config, error) {
	config, err := rest.InClusterConfig()
	if err != nil {
		return nil, errs.New(codes.NotFound, kube.ReasonNoKubeconfig, "no kubeconfig and no ServiceAccount token: %w", err).
			WithHint("set KUBECONFIG, or automountServiceAccountToken in the pod")
	}
	namespace, _ := os.ReadFile(podNamespaceFile) // optional, as for kubectl
	c.Namespace = cmp.Or(c.opts.Getenv("POD_NAMESPACE"), strings.TrimSpace(string(namespace)), "default")
	return config, nil
}

// reload picks up credentials that were written to the kubeconfig since Load. It stays
// with the same context and API server.
func (c *Cluster) reload() {
	opts := c.opts
	opts.Context = c.Context
	if fresh, err := Load(opts); err == nil && fresh.Server == c.Server {
		c.client.Store(fresh.client.Load())
	}
}

// Authenticate runs the credential plug-in, if there is one and its last result has
// expired. client-go would do so within a request, where the time that a user needs to
// sign in would count against the API server. If ctx ends first, the plug-in keeps
// running, because client-go cannot stop it; later calls wait for the same run.
func (c *Cluster) Authenticate(ctx context.Context) error {
	config := c.client.Load().Config()
	if config.ExecProvider == nil {
		return nil
	}
	done := c.plugin.DoChan("", func() (any, error) {
		if c.pluginErr == nil || time.Since(c.pluginFailedAt) > pluginRetryDelay {
			c.pluginErr, c.pluginFailedAt = runPlugin(config), time.Now()
		}
		return nil, c.pluginErr
	})
	select {
	case result := <-done:
		if result.Err == nil {
			return nil
		}
		return errs.New(codes.Unauthenticated, kube.ReasonUnauthorized,
			"the credential plug-in of Kubernetes user %q failed: %w", c.User, result.Err).
			WithHint("sign in to your provider again, and check with `kubectl auth whoami`")
	case <-ctx.Done():
		return errs.New(codes.DeadlineExceeded, kube.ReasonUnauthorized,
			"the credential plug-in %s has not finished: %w", config.ExecProvider.Command, context.Cause(ctx)).
			WithHint("complete the sign-in, or check with `kubectl auth whoami`")
	}
}

// runPlugin authenticates a request without sending it. client-go keeps the credentials.
func runPlugin(config *rest.Config) error {
	transport, err := rest.HTTPWrappersForConfig(config, discardTransport{})
	if err != nil {
		return err
	}
	req, err := http.NewRequest(http.MethodGet, "/", nil)
	if err != nil {
		return err
	}
	_, err = transport.RoundTrip(req)
	return err
}

type discardTransport struct{}

func (discardTransport) RoundTrip(*http.Request) (*http.Response, error) {
	return &http.Response{StatusCode: http.StatusOK, Body: http.NoBody}, nil
}

func badKubeconfig(err error) error {
	return errs.Errorf(codes.InvalidArgument, "read kubeconfig: %w", err).WithHint("check it with `kubectl config view`")
}

func homeDir(getenv func(string) string) string { return cmp.Or(getenv("HOME"), getenv("USERPROFILE")) }
