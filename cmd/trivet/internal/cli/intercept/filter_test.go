package intercept

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

func TestFilterFlags(t *testing.T) {
	for args, want := range map[string]string{
		"--header X-User=a+b@c.d":             "x-user=a+b@c.d",
		"--header a:b=c --header d=^e.*":      "a=b=c, d~^e.*",
		"--key k --method put --route /api/*": "key=k, method=PUT, path=/api/*",
		"--header a=":                         "must be 'NAME: VALUE'",
		"-H a:_b -X get":                      "a=b, method=GET",
		"--route get_/order/{id}.json":        `method=GET, path~^/order/[^/]+\.json$`,
		"--route /a/{id}/… --route /b/…":      "path~^/a/[^/]+/.*$ or path=/b/*",
		"--route GET_/a --route POST_/b":      "the same methods",
		"--route GET_/a -X POST":              "the same methods",
		"--header a=1 --header A=2":           "is repeated",
		"--key=":                              "must not be empty",
		"--route=":                            "missing /",
		"--method=":                           "missing text",
	} {
		var o filterOptions
		flags := pflag.NewFlagSet("", pflag.PanicOnError)
		o.addFlags(flags)
		_ = flags.Parse(render.Map(strings.Fields(args), strings.NewReplacer("_", " ").Replace))
		spec := client.InterceptSpec{Name: "a", Workload: "a", LocalPort: 1}
		err := o.apply(&spec)
		if err == nil {
			err = spec.Validate()
		}
		if (err == nil && spec.Filter.String() != want) || (err != nil && !strings.Contains(err.Error(), want)) {
			t.Errorf("%s: filter %q, %v; want %q", args, spec.Filter, err, want)
		}
	}
}

func TestStartLineSaysWhoseRequests(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand)
	for flags, want := range map[string]string{
		"":                 "(only your requests, with key=alice-",
		"--all":            "(ALL requests, from every caller)",
		"-H a:b":           "(only requests with a=b)",
		"--key team":       "(only requests with key=team)",
		"--wiretap":        "(copies of all requests)",
		"--wiretap -X GET": "(copies of requests with method=GET)",
	} {
		if _, stderr, code := fx.Run(strings.Fields("intercept web -p 9 " + flags + " -- " + os.Args[0] + " -test.run=^$")...); code != 0 || !strings.Contains(stderr, want) {
			t.Errorf("%q: exit %d, want %q in:\n%s", flags, code, want, stderr)
		}
	}
}

func TestExplainRoute(t *testing.T) {
	req, err := (&whyOptions{workload: "a", path: "/api/x", key: "a;b", headers: []string{"x=1"}}).request()
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	for _, rule := range explainRoute(80, []*operatorv1.Intercept{
		{Name: "tap", Disposition: "ACTIVE", Wiretap: true},
		{Name: "path", Disposition: "ACTIVE", PathFilters: []string{"/api/*"}},
		{Name: "away", Disposition: "ACTIVE", OwnerState: "AWAY", HeaderFilters: map[string]string{"x": "1"}},
		{Name: "key", Disposition: "ACTIVE", HeaderFilters: map[string]string{":key": "a;b"}},
	}, req).Rules {
		got = append(got, rule.Intercept+" "+rule.Result)
	}
	want := []string{
		"away matches, but its state is NO_CLIENT", "key takes the request", "path matches, but an earlier intercept takes the request", "tap gets a copy",
	}
	if !slices.Equal(got, want) {
		t.Errorf("rules = %q, want %q", got, want)
	}
}

func TestExplainSeparatesPods(t *testing.T) {
	o := &whyOptions{workload: "svc/kv", path: "/"}
	req, err := o.request()
	if err != nil {
		t.Fatal(err)
	}
	view, err := o.explain(&operatorv1.ListInterceptsResponse{Workloads: []string{"kv", "canary"}, Intercepts: []*operatorv1.Intercept{
		{Name: "one", Client: "ann", Workload: "kv", OnlyPod: "kv-1", Disposition: "ACTIVE"},
		{Name: "tap", Workload: "kv", Disposition: "ACTIVE", Wiretap: true},
	}}, req)
	got := view.NotIntercepted
	for _, route := range view.Ports {
		got = append(got, fmt.Sprintf("%s: %s, %d rules", route.Pods, route.Destination, len(route.Rules)))
	}
	want := []string{"workload canary", "pod kv-1: intercept one of ann, 2 rules", "any other pod of kv: the application, 1 rules"}
	if !slices.Equal(got, want) {
		t.Errorf("routes = %q, %v; want %q", got, err, want)
	}
}

func TestListNamesWhatIsCovered(t *testing.T) {
	for want, i := range map[string]*operatorv1.Intercept{
		"pod/kv-1":   {Workload: "kv", OnlyPod: "kv-1"},
		"web,canary": {Workload: "web", OtherWorkloads: []string{"canary"}},
	} {
		if got := viewIntercept(i).scope(); got != want {
			t.Errorf("scope = %s, want %s", got, want)
		}
	}
}

func TestWhyReadsProjectFile(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := os.WriteFile("trivet.yaml", []byte("{namespace: shop, route: /a, intercepts: {cart: {port: 80}}}"), 0o600); err != nil {
		t.Fatal(err)
	}
	a := cli.NewApp(nil, io.Discard, io.Discard, func(name string) (string, bool) {
		return filepath.Join(t.TempDir(), "context.yaml"), name == "TRIVET_CONFIG"
	})
	cmd, _, err := cli.NewRoot(a, []cli.Factory{NewCommand}).Find([]string{"intercept", "why"})
	if err != nil {
		t.Fatal(err)
	}
	var o whyOptions
	err = errors.Join(cmd.ParseFlags(nil), o.applyProject(a, cmd))
	if err != nil || o.workload != "cart" || a.Flags.Namespace != "shop" || cmd.Flags().Changed("route") {
		t.Errorf("got workload %q in namespace %q, %v; want cart in shop, and no path", o.workload, a.Flags.Namespace, err)
	}
}
