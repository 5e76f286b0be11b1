package client_test

import (
	"cmp"
	"os"
	"path/filepath"
	"testing"

	"trivet/client"
	_ "trivet/client/kubeconfig"
	"trivet/test/kit/errtest"
	"trivet/test/kit/fakemanager"
)

func TestLoadContext(t *testing.T) {
	t.Chdir(t.TempDir())
	const cluster = "clusters: [{name: c, cluster: {server: 'https://c'}}]\n"
	for name, content := range map[string]string{
		"kube/.kube/config":               cluster + "current-context: prod\ncontexts: [{name: prod, context: {cluster: c, namespace: shop}}]",
		"overlay":                         "current-context: test\ncontexts: [{name: test, context: {cluster: c}}]",
		"unselected":                      cluster + "contexts: [{name: prod, context: {cluster: c}}]",
		"both/.config/trivet/config.yaml": "contexts: [{name: dev}]",
		"follow":                          "currentContext: kubernetes\ncontexts: [{name: dev}]",
	} {
		if err := cmp.Or(os.MkdirAll(filepath.Dir(name), 0o700), os.WriteFile(name, []byte(content), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	type env = map[string]string
	type options = client.LoadOptions
	both := env{"HOME": "both", "KUBECONFIG": "kube/.kube/config"}
	for _, tc := range []struct {
		name string
		env  env
		opts options
		want string
	}{
		{"nothing", env{}, options{}, "NO_CONTEXT"},
		{"default kubeconfig", env{"HOME": "kube"}, options{}, "prod/shop"},
		{"merged list", env{"KUBECONFIG": "missing:overlay:kube/.kube/config"}, options{}, "test/default"},
		{"no current context", env{"KUBECONFIG": "unselected"}, options{}, "INVALID_ARGUMENT: no current context"},
		{"trivet context first", both, options{}, "dev"},
		{"explicit file", both, options{Kubeconfig: "kube/.kube/config"}, "prod/shop"},
		{"missing explicit file", both, options{Kubeconfig: "missing"}, "INVALID_ARGUMENT: read kubeconfig"},
		{"explicit context", both, options{KubeContext: "prod"}, "prod/shop"},
		{"unknown explicit context", both, options{KubeContext: "dev"}, "NO_KUBECONFIG"},
		{"as with kubectl", both, options{Context: "prod"}, "prod/shop"},
		{"unknown context", both, options{Context: "typo"}, "NO_CONTEXT"},
		{"conflict", both, options{Context: "dev", KubeContext: "prod"}, "INVALID_ARGUMENT: both context"},
		{"built-in context", both, options{Context: "kubernetes"}, "prod/shop"},
		{"built-in context is current", env{"HOME": "kube", "TRIVET_CONFIG": "follow"}, options{}, "prod/shop"},
		{"development cluster is gone", env{"HOME": "kube", "TRIVET_CONFIG": "missing"}, options{}, "NO_CONTEXT"},
	} {
		tc.opts.Getenv = func(name string) string { return tc.env[name] }
		c, err := client.LoadContext(tc.opts)
		got := c.Name
		if c.Kubernetes != nil {
			got = c.Kubernetes.Context + "/" + c.Namespace
		}
		if got != tc.want && !errtest.Is(err, tc.want) {
			t.Errorf("%s: got %s (%v), want %s", tc.name, got, err, tc.want)
		}
	}
}

func TestDefaultNamespace(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	for namespace, want := range map[string]string{"": "default", "shop": "shop"} {
		pool, err := client.Dial(t.Context(), client.Context{Servers: f.Addresses(), Credentials: f.ClientDir, Namespace: namespace}, client.Options{})
		if err != nil {
			t.Fatal(err)
		}
		defer pool.Close()
		session, err := client.OpenSession(t.Context(), pool, client.SessionOptions{Name: "alice"})
		if err != nil {
			t.Fatal(err)
		}
		it, err := session.Intercept(t.Context(), client.InterceptSpec{Name: "api", Workload: "api", LocalPort: 8080})
		if err := cmp.Or(err, session.Close(t.Context())); err != nil {
			t.Fatal(err)
		}
		if got := it.Spec().Namespace; got != want {
			t.Errorf("context with namespace %q: intercept is in %q, want %q", namespace, got, want)
		}
	}
}
