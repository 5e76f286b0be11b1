package ui

import (
	"cmp"
	"context"
	"fmt"
	"html"
	"io"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/cmd/trivet/internal/cli/ui/console/apppages"
	"trivet/cmd/trivet/internal/cli/ui/console/clusterpages"
	"trivet/cmd/trivet/internal/cli/ui/console/modulepages"
	"trivet/cmd/trivet/internal/cli/ui/console/requestpages"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube/kubeaccess"
	"trivet/internal/kube/kubelogin"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/fakemanager"
)

const kubeconfig = `
current-context: test
contexts: [{name: test, context: {cluster: test, user: ann}}]
clusters: [{name: test, cluster: {server: %q, insecure-skip-tls-verify: true}}]
users: [{name: ann, user: {token: ann}}]`

// serveKubernetes is an API server that lets ann read the events of the namespace shop.
func serveKubernetes(w http.ResponseWriter, r *http.Request) {
	fail := func(code int, reason, message string) {
		w.WriteHeader(code)
		fmt.Fprintf(w, `{"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": %d, "reason": %q, "message": %q}`, code, reason, message)
	}
	w.Header().Set("Content-Type", "application/json")
	path, allowed := strings.CutPrefix(r.URL.Path, "/api/v1/namespaces/shop/")
	switch {
	case !allowed || r.Header.Get("Authorization") != "Bearer ann":
		fail(http.StatusForbidden, "Forbidden", "not for ann")
	case path == "events":
		fmt.Fprint(w, `{"apiVersion": "v1", "kind": "EventList", "items": [
			{"involvedObject": {"kind": "Pod", "name": "web-1"}, "type": "Warning", "reason": "BackOff",
				"message": "<b>restarting", "count": 3, "lastTimestamp": "2026-01-02T15:04:05Z"},
			{"involvedObject": {"kind": "ReplicaSet", "name": "web-5d4f"}, "reason": "FailedCreate", "lastTimestamp": "2026-01-02T15:05:05Z"},
			{"involvedObject": {"kind": "ReplicaSet", "name": "web-admin-5d4f"}, "reason": "Unrelated"}]}`)
	}
}

// startConsole returns a function that loads a page of a user's console. loginErr answers
// logins with further roles.
func startConsole(t *testing.T, role pki.Role, onKubernetes bool, loginErr error) (load func(page string) string) {
	api := httptest.NewTLSServer(http.HandlerFunc(serveKubernetes))
	t.Cleanup(api.Close)
	path := filepath.Join(t.TempDir(), "kubeconfig")
	writeErr := os.WriteFile(path, fmt.Appendf(nil, kubeconfig, api.URL), 0o600)
	getenv := func(name string) string { return map[string]string{"HOME": filepath.Dir(path)}[name] }
	cluster, loadErr := kubeaccess.Load(kubelogin.Options{Kubeconfig: path, Getenv: getenv})
	manager := fakemanager.New(t, 1)
	for _, namespace := range []string{"shop", "bank"} {
		w := &operatorv1.Workload{Namespace: namespace, Name: "web", Kind: "Deployment", Ready: 2, Desired: 3}
		w.Ports = []*operatorv1.Port{{Name: "metrics", Port: 9090, Protocol: "TCP"}, {Name: "http", Port: 80, Protocol: "TCP"}}
		for i, state := range []string{"ready", "ready", "pending"} {
			w.PodDetails = append(w.PodDetails, &operatorv1.Pod{Name: fmt.Sprint("web-", i), State: state, Containers: []string{"app"}})
		}
		manager.Change(func() { manager.Workloads = append(manager.Workloads, w) })
	}
	manager.Change(func() {
		db := &operatorv1.Workload{Namespace: "shop", Name: "db", Ports: []*operatorv1.Port{{Port: 5432, Protocol: "TCP"}}}
		manager.Workloads = append(manager.Workloads, db)
	})
	if !onKubernetes {
		cluster = nil
	}
	pool, dialErr := client.Dial(t.Context(), client.Context{Servers: manager.Addresses(), Credentials: manager.ClientDir}, client.Options{})
	server, err := console.Listen(console.Config{
		Identity: pki.ID{Role: role}, Pool: pool, Kubernetes: cluster, ClusterArgs: []string{"--context", "my staging"},
		Login:    func(context.Context, []client.Role) (*client.Pool, error) { return pool, loginErr },
		Sections: []console.Section{apppages.New(""), requestpages.New(nil, nil, nil), clusterpages.New(""), modulepages.New()},
	})
	if err := cmp.Or(writeErr, loadErr, dialErr, err); err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- server.Serve(ctx) }()
	t.Cleanup(func() {
		stop()
		<-done
		pool.Close()
	})
	jar, _ := cookiejar.New(nil)
	get := func(url string) string {
		resp, err := (&http.Client{Jar: jar}).Get(url)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		body, _ := io.ReadAll(resp.Body)
		return string(body)
	}
	return func(page string) string {
		link := server.NewLink(page)
		origin, _, _ := strings.Cut(link, "/login")
		next := regexp.MustCompile(`id="next" href="([^"]+)`).FindStringSubmatch(get(link))[1]
		_, content, _ := strings.Cut(get(origin+html.UnescapeString(next)), "<nav")
		return content
	}
}

func TestKubernetesPages(t *testing.T) {
	load := startConsole(t, pki.RoleClient, true, nil)
	for _, c := range []struct{ page, want, unwanted string }{
		{"shop/web/pods", "2 of 3 ready.*pending.*FailedCreate.*3 times.*&lt;b&gt;restarting", "Unrelated"},
		{"bank/web/pods", `web-0.*Access denied.*resources: \[events\]`, "BackOff"},
	} {
		if got := load("workloads/" + c.page); !regexp.MustCompile("(?s)"+c.want).MatchString(got) || strings.Contains(got, c.unwanted) {
			t.Errorf("%s: want %q without %q:\n%s", c.page, c.want, c.unwanted, got)
		}
	}
}

func TestNavigation(t *testing.T) {
	denied := errs.Errorf(codes.PermissionDenied, "no such role")
	for name, c := range map[string]struct {
		role       pki.Role
		kubernetes bool
		loginErr   error
		want       string
	}{
		"developer":                 {pki.RoleClient, false, nil, "Workloads Requests Intercepts SQL"},
		"developer on Kubernetes":   {pki.RoleClient, true, nil, "Workloads Requests Intercepts SQL"},
		"developer who cannot read": {pki.RoleClient, true, denied, "Workloads Requests Intercepts"},
		"viewer":                    {pki.RoleViewer, false, nil, "Workloads Intercepts Cluster Nodes Modules"},
		"debug":                     {pki.RoleDebug, false, nil, "Workloads Nodes SQL"},
		"operator":                  {pki.RoleOperator, false, nil, "Workloads Requests Intercepts Cluster Nodes SQL Modules"},
		"operator on Kubernetes":    {pki.RoleOperator, true, nil, "Workloads Requests Intercepts Cluster Nodes SQL Modules"},
	} {
		t.Run(name, func(t *testing.T) {
			menu, _, _ := strings.Cut(startConsole(t, c.role, c.kubernetes, c.loginErr)(""), "</nav>")
			var titles []string
			for _, link := range regexp.MustCompile(`>(\w+)</a>`).FindAllStringSubmatch(menu, -1) {
				titles = append(titles, link[1])
			}
			if got := strings.Join(titles, " "); got != c.want {
				t.Errorf("menu = %q, want %q", got, c.want)
			}
		})
	}
}

// The cluster of this test records no requests.
func TestWorkloadPages(t *testing.T) {
	for _, c := range []struct {
		role                 pki.Role
		page, want, unwanted string
	}{
		{pki.RoleClient, "workloads", `no-report.*workload-bank/web.*2/3.*workload-shop/db`, "data-problem"},
		{pki.RoleViewer, "workloads", `lack the permission.*workload-bank/web`, "Failed"},
		{pki.RoleClient, "workloads/shop/web", `catch-failing.*data-copy="trivet intercept web -n shop -p 8080:http --context 'my staging'"`, "--all"},
		{pki.RoleClient, "workloads/shop/db", `data-copy="trivet connect db 8080:5432 -n shop --context 'my staging'"`, "catch-failing"},
		{pki.RoleViewer, "workloads/shop/web", `Traffic.*Pods.*Intercepts`, "data-copy|catch-failing|Profile|SQL"},
	} {
		got := html.UnescapeString(startConsole(t, c.role, false, nil)(c.page))
		if !regexp.MustCompile("(?s)"+c.want).MatchString(got) || regexp.MustCompile(c.unwanted).MatchString(got) {
			t.Errorf("%s for a %s: want %q without %q:\n%s", c.page, c.role, c.want, c.unwanted, got)
		}
	}
}
