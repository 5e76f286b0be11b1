package status

import (
	"fmt"
	"regexp"
	"slices"
	"testing"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/cmd/trivet/internal/cli/intercept"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

func newRequest(t *testing.T, route string, headers ...string) namedRequest {
	req, err := intercept.ParseRequest("", route, headers)
	if err != nil {
		t.Fatal(err)
	}
	return namedRequest{Request: req}
}

func TestExplainRoute(t *testing.T) {
	var got []string
	for _, rule := range explainRoute(80, []*operatorv1.Intercept{
		{Name: "tap", Disposition: "ACTIVE", Wiretap: true},
		{Name: "path", Disposition: "ACTIVE", PathFilters: []string{"/api/*"}},
		{Name: "away", Disposition: "ACTIVE", OwnerState: "AWAY", HeaderFilters: map[string]string{":key": "a", "x": "1"}},
		{Name: "key", Disposition: "ACTIVE", HeaderFilters: map[string]string{":key": "a"}},
	}, newRequest(t, "GET /api/{id}", "x: 1", "baggage: trivet=a")).Rules {
		got = append(got, rule.Intercept+" "+rule.Result)
	}
	want := []string{
		"away matches, but is not active: disconnected", "key takes the request", "path matches, but an earlier intercept takes the request", "tap gets a copy",
	}
	if !slices.Equal(got, want) {
		t.Errorf("rules = %q, want %q", got, want)
	}
}

func TestExplainSeparatesPods(t *testing.T) {
	view := explain(&operatorv1.ListInterceptsResponse{Workloads: []string{"kv", "canary"}, Intercepts: []*operatorv1.Intercept{
		{Name: "one", Client: "ann", Workload: "kv", OnlyPod: "kv-1", Disposition: "ACTIVE"},
		{Name: "tap", Workload: "kv", Disposition: "ACTIVE", Wiretap: true},
	}}, []namedRequest{newRequest(t, "/")})
	got := view.NotIntercepted
	for _, route := range view.Ports {
		got = append(got, fmt.Sprintf("%s: %s, %d rules", route.Pods, route.Destination, len(route.Rules)))
	}
	want := []string{"workload canary", "pod kv-1: intercept one of ann, 2 rules", "any other pod of kv: the application, 1 rules"}
	if !slices.Equal(got, want) {
		t.Errorf("routes = %q, want %q", got, want)
	}
}

func TestExplainWithAndWithoutKey(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand)
	fx.Manager.Populate(clitest.Epoch)
	c, err := client.LoadContext(client.LoadOptions{Getenv: func(name string) string { return fx.Env[name] }})
	if err != nil {
		t.Fatal(err)
	}
	key, err := c.Key(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	fx.Manager.Change(func() { fx.Manager.Listed[0].HeaderFilters = map[string]string{":key": key} })
	want := `(?s)with your key \(` + key + `\) goes to intercept api .*without your key goes to the application`
	if out, stderr, _ := fx.Run("status", "web"); !regexp.MustCompile(want).MatchString(out) {
		t.Errorf("status web = %s%s, want %s", out, stderr, want)
	}
}

func TestScopeNamesWhatIsCovered(t *testing.T) {
	for want, i := range map[string]*operatorv1.Intercept{
		"pod/kv-1":   {Workload: "kv", OnlyPod: "kv-1"},
		"web,canary": {Workload: "web", OtherWorkloads: []string{"canary"}},
	} {
		if got := viewIntercept(i).scope(); got != want {
			t.Errorf("scope = %s, want %s", got, want)
		}
	}
}
