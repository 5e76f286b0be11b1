package kubeaccess

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	certificatesv1 "k8s.io/api/certificates/v1"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/kube/kubelogin"
	"trivet/internal/rpc/dialer"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

// fakeAPI is an API server with a signer, for the states that take long to produce on a
// real one. A token has the form USER.GROUP+GROUP.SERIAL.
type fakeAPI struct {
	t         *testing.T
	url, home string

	mu        sync.Mutex
	namespace string // empty if trivet is not installed
	ca        *pki.CA
	age       time.Duration // of new certificates
	onRead    func()        // replaces the signer's response
	forbidden int           // the number of reads of the ClusterRole to refuse
	taken     int           // the number of names of requests to refuse
	csr       certificatesv1.CertificateSigningRequest
}

func newFakeAPI(t *testing.T) *fakeAPI {
	f := &fakeAPI{t: t, home: t.TempDir()}
	server := httptest.NewTLSServer(f)
	t.Cleanup(server.Close)
	f.url = server.URL
	f.install("trivet")
	f.setToken("alice.dev.1")
	return f
}

func (f *fakeAPI) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fakeAPI) update(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
}

func (f *fakeAPI) install(namespace string) {
	ca, err := pki.InitCA(f.t.TempDir(), "test", time.Now().Add(-24*time.Hour))
	f.must(err)
	f.update(func() { f.namespace, f.ca = namespace, ca })
}

func (f *fakeAPI) setToken(token string) {
	f.must(os.WriteFile(filepath.Join(f.home, "config"), fmt.Appendf(nil, `
current-context: c
contexts: [{name: c, context: {cluster: c, user: u}}]
clusters: [{name: c, cluster: {server: %q, insecure-skip-tls-verify: true}}]
users: [{name: u, user: {token: %s}}]`, f.url, token), 0o600))
}

func (f *fakeAPI) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	f.mu.Lock()
	defer f.mu.Unlock()
	w.Header().Set("Content-Type", "application/json")
	token := strings.Split(strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer "), ".")
	switch name := path.Base(r.URL.Path); {
	case name == "selfsubjectreviews":
		groups, _ := json.Marshal(strings.Split(token[1], "+"))
		fmt.Fprintf(w, `{"status": {"userInfo": {"username": %q, "groups": %s, "extra": {%q: [%q]}}}}`, token[0], groups, credentialID, token[2])
	case name == kube.LoginClusterRole && f.forbidden > 0:
		f.forbidden--
		w.WriteHeader(http.StatusForbidden)
	case name == kube.LoginClusterRole && f.namespace != "":
		fmt.Fprintf(w, `{"metadata": {"annotations": {%q: %q}}}`, kube.NamespaceAnnotation, f.namespace)
	case strings.Contains(r.URL.Path, "/"+f.namespace+"/configmaps/"):
		fmt.Fprintf(w, `{"data": {%q: %q, %q: "server-0.svc:7400"}}`, kube.KeyCA, f.ca.RootPEM(), kube.KeyServers)
	case name == "portforward" && token[2] == "1":
		w.WriteHeader(http.StatusUnauthorized)
	case !strings.Contains(r.URL.Path, kubeapi.SigningRequests.Resource):
		w.WriteHeader(http.StatusNotFound)
	case r.Method == http.MethodPost && f.taken > 0:
		f.taken--
		w.WriteHeader(http.StatusConflict)
	case r.Method == http.MethodPost:
		_ = json.NewDecoder(r.Body).Decode(&f.csr)
		f.csr.Spec.Username = token[0]
		_ = json.NewEncoder(w).Encode(f.csr)
	case f.onRead != nil:
		f.onRead()
		w.WriteHeader(http.StatusServiceUnavailable)
	default:
		csr, id := f.csr, pki.ID{Cluster: "test", Role: pki.RoleClient, Name: token[0]}
		csr.Status.Certificate, _ = f.ca.SignCSR(csr.Spec.Request, pki.Template{ID: id, TTL: time.Hour}, time.Now().Add(-f.age))
		_ = json.NewEncoder(w).Encode(csr)
	}
}

func (f *fakeAPI) login(ctx context.Context) (*Login, error) {
	env := map[string]string{"HOME": f.home, "KUBECONFIG": filepath.Join(f.home, "config")}
	c, err := Load(kubelogin.Options{Getenv: func(name string) string { return env[name] }})
	f.must(err)
	return c.Login(ctx, kubelogin.Request{Roles: []pki.Role{pki.RoleClient}, Namespace: "shop"})
}

func (f *fakeAPI) mustLogin() *Login {
	f.t.Helper()
	l, err := f.login(f.t.Context())
	f.must(err)
	return l
}

func (f *fakeAPI) editCache(edit func(string) error) {
	files, _ := filepath.Glob(filepath.Join(f.home, ".cache/trivet/kubernetes/*"))
	for _, file := range files {
		f.must(edit(file))
	}
}

func TestCertificateCache(t *testing.T) {
	f := newFakeAPI(t)
	previous := f.mustLogin().Source.Credentials().Leaf()
	for _, step := range []struct {
		name   string
		change func()
		reused bool
	}{
		{"new token", func() { f.setToken("alice.dev.2") }, true},
		{"other group", func() { f.setToken("alice.ops.2") }, false},
		{"second group", func() { f.setToken("alice.ops+dev.2") }, false},
		{"groups in another order", func() { f.setToken("alice.dev+ops.2") }, true},
		{"other user", func() { f.setToken("bob.ops.2") }, false},
		{"reinstalled", func() { f.install("trivet") }, false},
		{"moved", func() { f.install("tools") }, false},
		{"truncated", func() { f.editCache(func(file string) error { return os.Truncate(file, 9) }) }, false},
		{"exposed", func() { f.editCache(func(file string) error { return os.Chmod(file, 0o644) }) }, false},
		{"unchanged", func() {}, true},
		{"deleted", func() { f.editCache(os.Remove); f.update(func() { f.age = 31 * time.Minute }) }, false},
		{"half expired", func() {}, false},
		{"granted a moment ago", func() { f.update(func() { f.forbidden = 1 }) }, false},
		{"names taken", func() { f.update(func() { f.taken = 3 }) }, false},
		{"read interrupted", func() { f.update(func() { f.onRead = func() { f.onRead = nil } }) }, false},
	} {
		step.change()
		leaf := f.mustLogin().Source.Credentials().Leaf()
		if leaf.Equal(previous) != step.reused {
			t.Errorf("%s: certificate reused = %v, want %v", step.name, !step.reused, step.reused)
		}
		previous = leaf
	}
}

func TestLoginErrors(t *testing.T) {
	f := newFakeAPI(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	f.update(func() { f.onRead = cancel })
	if _, err := f.login(ctx); !errtest.Is(err, "UNAVAILABLE: no trivet server is ready") {
		t.Errorf("without a signer: error = %v, want %s", err, "UNAVAILABLE: no trivet server is ready")
	}
	f.update(func() { f.forbidden = math.MaxInt })
	if _, err := f.login(t.Context()); err == nil || !strings.HasSuffix(errs.From(err).Hint, "--clusterrole trivet-developer --user alice -n shop") {
		t.Errorf("without a grant: error = %v, want a hint with the RoleBinding", err)
	}
	f.update(func() { f.forbidden = 0 })
	f.install("")
	if _, err := f.login(t.Context()); errs.Reason(err) != kube.ReasonNotInstalled {
		t.Errorf("after uninstalling: error = %v, want %s", err, kube.ReasonNotInstalled)
	}
}

func TestDialLogsInAgain(t *testing.T) {
	f := newFakeAPI(t)
	f.update(func() { f.age = 2 * time.Hour })
	d := f.mustLogin().NewDialer(dialer.TCP{})
	defer d.Close()

	f.update(func() { f.age = 0 })
	f.setToken("alice.dev.2")
	if _, err := d.Dial(t.Context(), "server-0:7400"); errs.Reason(err) == kube.ReasonUnauthorized {
		t.Errorf("the new token was not used: %v", err)
	}
	f.must(d.Source.Credentials().ValidAt(time.Now()))

	f.install("tools")
	d.attemptedAt = time.Time{}
	d.ReportRejection()
	_, _ = d.Dial(t.Context(), "server-0:7400")
	if in := d.Installation(); in.Namespace != "tools" || string(d.Source.Credentials().RootPEM()) != in.CA {
		t.Errorf("after reinstalling: namespace = %s, want tools and its CA", in.Namespace)
	}
}

func TestFailedDialsArePaced(t *testing.T) {
	d := newFakeAPI(t).mustLogin().NewDialer(dialer.TCP{})
	defer d.Close()
	wait.Until(t, "two dials share one failure", func() bool {
		_, first := d.Dial(t.Context(), "server-0:7400")
		_, second := d.Dial(t.Context(), "server-0.svc:7400")
		return first != nil && errors.Is(second, first)
	})
}
