//go:build e2e

package kubernetes

import (
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"k8s.io/client-go/tools/clientcmd"
	clientcmdapi "k8s.io/client-go/tools/clientcmd/api"

	"trivet/client"
	_ "trivet/client/kubeconfig"
	"trivet/internal/auth/pki"
	"trivet/internal/sys/netns"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// editKubeconfig changes the entries of the user's current context, but not their names.
func (u *user) editKubeconfig(t *testing.T, edit func(*clientcmdapi.Cluster, *clientcmdapi.AuthInfo)) {
	t.Helper()
	config, err := clientcmd.LoadFromFile(u.kubeconfig)
	must(t, err)
	current := config.Contexts[config.CurrentContext]
	edit(config.Clusters[current.Cluster], config.AuthInfos[current.AuthInfo])
	must(t, clientcmd.WriteToFile(*config, u.kubeconfig))
}

func (u *user) setAuthInfo(t *testing.T, auth clientcmdapi.AuthInfo) {
	t.Helper()
	u.editKubeconfig(t, func(_ *clientcmdapi.Cluster, a *clientcmdapi.AuthInfo) { *a = auth })
}

// readStatus runs "trivet status -o json" and ignores the faults that tests inject.
func (u *user) readStatus(t *testing.T) harness.Result {
	t.Helper()
	r := u.trivet(t, "status", "-o", "json")
	if r.Code == 1 && strings.Contains(r.Out, `"problems"`) {
		r.Code, r.Err = 0, ""
	}
	return r
}

// awaitLogin waits until "trivet status" runs as the given Kubernetes user and role.
func (u *user) awaitLogin(t *testing.T, name string, role pki.Role) {
	t.Helper()
	wait.For(t, timeout, "the role applies", func() error {
		r := u.readStatus(t)
		got := harness.JSON[struct{ Kubernetes client.Kubernetes }](t, r).Kubernetes
		if got.User != name || !strings.HasSuffix(got.Identity, "/"+pki.KubernetesName(name)) {
			t.Fatalf("logged in as %+v, want user %s", got, name)
		}
		if pki.Role(got.Role) != role || r.Err != "" {
			return fmt.Errorf("role = %s, want %s; standard error: %s", got.Role, role, r.Err)
		}
		return nil
	})
}

// checkFailure runs a command and checks that it prints only an error and a hint.
func (u *user) checkFailure(t *testing.T, code int, text string, args ...string) {
	t.Helper()
	r := u.trivet(t, args...)
	t.Logf("trivet %s:\n%s", strings.Join(args, " "), r.Err)
	if r.Code != code || !strings.Contains(r.Err, text) || strings.Count(r.Err, "\n") != 2 {
		t.Errorf("exit code = %d, want %d with %q and a hint", r.Code, code, text)
	}
}

// serveOnLaptop returns a server for handler that has yet to be started.
func serveOnLaptop(t *testing.T, handler http.HandlerFunc) *httptest.Server {
	ln, err := netns.Listen(t.Context(), cluster.Net(kubetest.Laptop), "tcp", "127.0.0.1:0")
	must(t, err)
	s := &httptest.Server{Listener: ln, Config: &http.Server{Handler: handler}}
	t.Cleanup(s.Close)
	return s
}

// TestKubeconfigCredentials changes the credentials under one kubeconfig entry and one cache.
func TestKubeconfigCredentials(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	u := newUser(t, "root@"+ns.name, ns.name, "system:masters")
	u.awaitLogin(t, u.name, pki.RoleOperator)
	u.checkFailure(t, 3, "not running in namespace default", "status", "--manager-namespace", "default")
	u.editKubeconfig(t, func(_ *clientcmdapi.Cluster, a *clientcmdapi.AuthInfo) { a.Impersonate = "Zoë Example" })
	ns.kubectl(t, "create", "rolebinding", "team", "--clusterrole=trivet-developer", "--user", "Zoë Example", "--group", "system:serviceaccounts:"+ns.name)
	u.awaitLogin(t, "Zoë Example", pki.RoleClient)
	u.checkFailure(t, 4, "resources: [configmaps]", "status", "--manager-namespace", "default")

	ns.kubectl(t, "create", "serviceaccount", "ci")
	tokens := map[string]string{"default": ns.kubectl(t, "create", "token", "default"), "ci": ns.kubectl(t, "create", "token", "ci")}
	u.setAuthInfo(t, clientcmdapi.AuthInfo{Token: "expired"})
	u.checkFailure(t, 4, "rejected the credentials", "list", "-A")
	u.setAuthInfo(t, clientcmdapi.AuthInfo{Token: tokens["ci"]})
	u.awaitLogin(t, "system:serviceaccount:"+ns.name+":ci", pki.RoleClient)

	const version = "client.authentication.k8s.io/v1"
	u.setAuthInfo(t, clientcmdapi.AuthInfo{Exec: &clientcmdapi.ExecConfig{
		APIVersion: version, InteractiveMode: clientcmdapi.IfAvailableExecInteractiveMode,
		Command: "sh", Args: []string{"-c", "printf . >>runs; cat credential 2>/dev/null"},
	}})
	u.checkFailure(t, 4, "credential plug-in", "list", "-A")
	for account, token := range tokens {
		credential := fmt.Appendf(nil, `{"apiVersion": %q, "kind": "ExecCredential", "status": {"token": %q}}`, version, token)
		must(t, os.WriteFile(filepath.Join(u.home, "credential"), credential, 0o644))
		u.awaitLogin(t, "system:serviceaccount:"+ns.name+":"+account, pki.RoleClient)
	}
	if runs, _ := os.ReadFile(filepath.Join(u.home, "runs")); len(runs) != 3 {
		t.Errorf("three commands ran the plug-in %d times", len(runs))
	}
}

func TestKubeconfigRoles(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	u := ns.newDeveloper(t, "alice")
	u.awaitLogin(t, u.name, pki.RoleClient)
	u.checkFailure(t, 4, "trivet-debug", "debug", "logs", "--node", kubetest.Node1)
	for _, role := range []string{"viewer", "debug"} {
		kubectl(t, "create", "clusterrolebinding", ns.name+role, "--clusterrole", "trivet-"+role, "--user", u.name)
	}
	url := ns.deploySample(t, "web", 1)
	u.awaitLogin(t, u.name, pki.RoleViewer)

	u.intercept(t, "web", "web", "-p", u.startLocal(t, "laptop").port)
	must(t, checkBody(t.Context(), url, "laptop"))
	pod := ns.pods(t, "app=web")[0]
	for want, args := range map[string][]string{
		"(port ":       {"list", "web"},
		"listening on": {"debug", "logs", "--node", pod.Spec.NodeName, "containers." + ns.name + "." + pod.Name + ".app"},
		"kubeconfig":   {"context", "list"},
	} {
		if out := u.mustTrivet(t, args...); !strings.Contains(out, want) {
			t.Errorf("trivet %s = %s, want %q", args, out, want)
		}
	}

	// A viewer also sees the faults of parallel tests, so the exit code does not matter.
	if r := u.trivet(t, "doctor", "--all"); !strings.Contains(r.Out, "to 3 servers") {
		t.Errorf("doctor does not cover all servers:\n%s%s", r.Out, r.Err)
	}

	admin := newAdmin(t)
	undeploy := admin.deployTCPConnect(t)
	stop := startLoad(t, url)
	if out := u.mustTrivet(t, "module", "watch", "tcp-connect", "--count", "1"); !strings.Contains(out, "node-") {
		t.Errorf("module watch = %q, want a row", out)
	}
	stop()
	undeploy()
	u.mustTrivet(t, "stop", "web")

	kubectl(t, "delete", "clusterrolebinding", ns.name+"viewer", ns.name+"debug")
	u.awaitLogin(t, u.name, pki.RoleClient)
}

// TestKubeconfigWithoutWebSockets also runs without a writable home directory.
func TestKubeconfigWithoutWebSockets(t *testing.T) {
	needs.Proof(t)
	t.Parallel()
	ns := newNamespace(t)
	u, token := newUser(t, "ci@"+ns.name, ns.name), ns.kubectl(t, "create", "token", "default")
	ns.kubectl(t, "create", "rolebinding", "ci", "--clusterrole=trivet-developer", "--serviceaccount", ns.name+":default")
	backend, err := url.Parse(cluster.Admin.Config().Host)
	must(t, err)
	proxy := httputil.NewSingleHostReverseProxy(backend)
	proxy.Transport = &http.Transport{DialContext: cluster.Dialer(kubetest.Laptop), TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	proxy.ErrorLog = log.New(io.Discard, "", 0) // the losers of a race are canceled
	gateway := serveOnLaptop(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Upgrade") == "websocket" {
			http.Error(w, "unsupported upgrade", http.StatusBadRequest)
			return
		}
		http.StripPrefix("/clusters/shop", proxy).ServeHTTP(w, r)
	})
	gateway.StartTLS()
	u.editKubeconfig(t, func(c *clientcmdapi.Cluster, a *clientcmdapi.AuthInfo) {
		*c, *a = clientcmdapi.Cluster{Server: gateway.URL + "/clusters/shop", InsecureSkipTLSVerify: true}, clientcmdapi.AuthInfo{Token: token}
	})
	must(t, os.Chmod(u.home, 0o500))

	service := ns.deploySample(t, "web", 1)
	u.intercept(t, "web", "web", "-p", u.startLocal(t, "laptop").port)
	must(t, checkBody(t.Context(), service, "laptop"))
}

// TestKubeconfigProxy uses the SDK in this process, which has no route to the API server.
func TestKubeconfigProxy(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		up, err := cluster.Dialer(kubetest.Laptop)(r.Context(), "tcp", r.Host)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadGateway)
			return
		}
		defer up.Close()
		if down, _, err := http.NewResponseController(w).Hijack(); err == nil {
			defer down.Close()
			_, _ = io.WriteString(down, "HTTP/1.1 200 OK\r\n\r\n")
			go func() { _, _ = io.Copy(down, up) }()
			_, _ = io.Copy(up, down)
		}
	}))
	defer proxy.Close()
	u := ns.newDeveloper(t, "sdk")
	u.editKubeconfig(t, func(c *clientcmdapi.Cluster, _ *clientcmdapi.AuthInfo) { c.ProxyURL = proxy.URL })

	c, err := client.LoadContext(client.LoadOptions{Kubeconfig: u.kubeconfig, Getenv: func(string) string { return "" }})
	must(t, err)
	pool, err := client.Dial(t.Context(), c, client.Options{})
	must(t, err)
	defer pool.Close()
	_, err = operatorsvc.NewOperatorClient(pool).Status(t.Context(), new(operatorv1.StatusRequest))
	must(t, err)
}

func TestKubeconfigAbsentInPod(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	image := namespace{kubetest.Namespace}.pods(t, "app.kubernetes.io/component=server")[0].Spec.Containers[0].Image
	ns.kubectl(t, "create", "rolebinding", "cli", "--clusterrole=trivet-connect", "--serviceaccount", ns.name+":default")
	ns.kubectl(t, "run", "cli", "--image", image, "--restart=Never", "--command", "--", "/trivet", "status")
	ns.kubectl(t, "wait", "pod/cli", "--for=jsonpath={.status.phase}=Succeeded", "--timeout", timeout.String())
	if out, want := ns.kubectl(t, "logs", "cli"), "user system:serviceaccount:"+ns.name+":default"; !strings.Contains(out, want) {
		t.Errorf("status = %s, want %q", out, want)
	}
}

func TestKubeconfigLoginOutlivesCertificate(t *testing.T) {
	needs.Proof(t)
	t.Parallel()
	ns := newNamespace(t)
	u, url := ns.newDeveloper(t, "alice"), ns.deploySample(t, "web", 1)
	local := u.startLocal(t, "laptop")
	u.awaitLogin(t, u.name, pki.RoleClient)
	expiry := u.shortenCachedCertificate(t, 30*time.Second)
	i := u.intercept(t, "web", "web", "-p", local.port)
	finish, stop := startDownload(t, url, "laptop"), startLoad(t, url)

	ns.stayHealthy(t, time.Until(expiry)+5*time.Second)
	results := stop()
	// A carrier to a second node needs a handshake, and so a valid certificate.
	ns.kubectl(t, "scale", "deployment/web", "--replicas=2")
	ns.awaitRollout(t, "deployment/web")
	for _, pod := range ns.pods(t, "app=web") {
		awaitBody(t, "http://"+pod.Status.PodIP+":8080", "laptop")
	}
	if len(results) != 1 || results["laptop"] == 0 {
		t.Errorf("responses = %v, want only laptop", results)
	}
	finish()
	if events := i.Events("renewed", 0); len(events) > 0 {
		t.Errorf("the session was replaced: %+v", events)
	}
	i.Interrupt(t)
	if out := u.mustTrivet(t, "list"); strings.Contains(out, "(port ") {
		t.Errorf("the command could not remove its intercept:\n%s", out)
	}
}

// shortenCachedCertificate replaces the user's certificate and returns the new expiry.
func (u *user) shortenCachedCertificate(t *testing.T, ttl time.Duration) time.Time {
	ca, err := cluster.IssuingCA(t.Context())
	must(t, err)
	files, _ := filepath.Glob(filepath.Join(u.home, ".cache/trivet/kubernetes/*"))
	for _, file := range files {
		var entry struct{ Chain, Key []byte }
		data, err := os.ReadFile(file)
		must(t, err)
		must(t, json.Unmarshal(data, &entry))
		if entry.Chain == nil {
			continue
		}
		old, err := pki.ParseCredentials(ca.RootPEM(), entry.Chain, entry.Key)
		must(t, err)
		var csr []byte
		csr, entry.Key, err = pki.NewCSR()
		must(t, err)
		entry.Chain, err = ca.SignCSR(csr, pki.Template{ID: old.ID, TTL: ttl, Attributes: pki.Attributes(old.Leaf())}, time.Now())
		must(t, err)
		data, err = json.Marshal(entry)
		must(t, err)
		must(t, os.WriteFile(file, data, 0o600))
		return time.Now().Add(ttl)
	}
	t.Fatal("no certificate is cached")
	return time.Time{}
}
