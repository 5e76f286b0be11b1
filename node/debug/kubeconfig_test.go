package debug_test

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"io"
	"log"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"sigs.k8s.io/yaml"

	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/node/debug"
	"trivet/test/kit/errtest"
)

// authority is a CA with its files.
type authority struct {
	cert, key string
	leaf      *x509.Certificate
	signer    crypto.Signer
}

func newCA(t *testing.T, key crypto.Signer, end time.Time) authority {
	t.Helper()
	tmpl := &x509.Certificate{
		Subject: pkix.Name{CommonName: "kubernetes"}, SerialNumber: big.NewInt(1),
		NotBefore: time.Now().Add(-365 * 24 * time.Hour), NotAfter: end,
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, tmpl, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	a := authority{cert: filepath.Join(dir, "ca.crt"), key: filepath.Join(dir, "ca.key"), leaf: leaf, signer: key}
	for path, block := range map[string]*pem.Block{
		a.cert: {Type: "CERTIFICATE", Bytes: der}, a.key: {Type: "PRIVATE KEY", Bytes: keyDER},
	} {
		if err := os.WriteFile(path, pem.EncodeToMemory(block), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return a
}

func ecKey(t *testing.T) crypto.Signer {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return key
}

// identity is the subject of a client certificate.
type identity struct {
	User   string
	Groups []string
}

// startAPIServer starts a server that requires a client certificate from ca and
// responds with the caller's identity. It returns the URL.
func startAPIServer(t *testing.T, ca authority) string {
	t.Helper()
	key := ecKey(t)
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
		SerialNumber: big.NewInt(2), NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}, ca.leaf, key.Public(), ca.signer)
	if err != nil {
		t.Fatal(err)
	}
	clients := x509.NewCertPool()
	clients.AddCert(ca.leaf)
	s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		subject := r.TLS.PeerCertificates[0].Subject
		groups := slices.Sorted(slices.Values(subject.Organization))
		_ = json.NewEncoder(w).Encode(identity{User: subject.CommonName, Groups: groups}) // the client detects a failure
	}))
	s.TLS = &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}},
		ClientAuth:   tls.RequireAndVerifyClientCert, ClientCAs: clients,
	}
	s.Config.ErrorLog = log.New(io.Discard, "", 0) // handshake failures are expected
	s.StartTLS()
	t.Cleanup(s.Close)
	return s.URL
}

// fetchIdentity parses a kubeconfig like kubectl and calls its server.
func fetchIdentity(t *testing.T, text string) (identity, error) {
	t.Helper()
	var f struct {
		APIVersion, Kind string
		CurrentContext   string `json:"current-context"`
		Contexts         []struct {
			Name    string
			Context struct{ Cluster, User string }
		}
		Clusters []struct {
			Name    string
			Cluster struct {
				Server string
				CA     []byte `json:"certificate-authority-data"`
			}
		}
		Users []struct {
			Name string
			User struct {
				Certificate []byte `json:"client-certificate-data"`
				Key         []byte `json:"client-key-data"`
			}
		}
	}
	if err := yaml.Unmarshal([]byte(text), &f); err != nil {
		t.Fatal(err)
	}
	if f.APIVersion != "v1" || f.Kind != "Config" || len(f.Contexts) != 1 || len(f.Clusters) != 1 || len(f.Users) != 1 {
		t.Fatalf("want a kubeconfig with one context, got:\n%s", text)
	}
	for _, name := range []string{
		f.CurrentContext, f.Contexts[0].Name, f.Contexts[0].Context.Cluster, f.Contexts[0].Context.User, f.Clusters[0].Name, f.Users[0].Name,
	} {
		if name != "default" {
			t.Errorf("name = %q, want default", name)
		}
	}
	cert, err := tls.X509KeyPair(f.Users[0].User.Certificate, f.Users[0].User.Key)
	if err != nil {
		t.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(f.Clusters[0].Cluster.CA)
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{cert}}}
	defer transport.CloseIdleConnections()
	resp, err := (&http.Client{Transport: transport}).Get(f.Clusters[0].Cluster.Server)
	if err != nil {
		return identity{}, err
	}
	defer resp.Body.Close()
	var id identity
	return id, json.NewDecoder(resp.Body).Decode(&id)
}

func TestIssue(t *testing.T) {
	t.Parallel()
	_, ed, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	rsaKey, err := rsa.GenerateKey(rand.Reader, 2048) // kubeadm's default
	if err != nil {
		t.Fatal(err)
	}
	for name, key := range map[string]crypto.Signer{"ed25519": ed, "ecdsa": ecKey(t), "rsa": rsaKey} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ca := newCA(t, key, time.Now().Add(24*time.Hour))
			issuer := debug.NewKubeconfigIssuer(debug.KubeconfigSettings{CACertificate: ca.cert, CAKey: ca.key, Server: startAPIServer(t, ca)}, time.Now)
			issued, err := issuer.Issue("dora", []string{"viewers", "débogueurs"})
			if err != nil {
				t.Fatal(err)
			}
			got, err := fetchIdentity(t, issued.YAML)
			if err != nil {
				t.Fatal(err)
			}
			if d := cmp.Diff(identity{User: "dora", Groups: []string{"débogueurs", "viewers"}}, got); d != "" {
				t.Errorf("identity (-want +got):\n%s", d)
			}
			if left := time.Until(issued.NotAfter); left > debug.DefaultKubeconfigLifetime || left < debug.DefaultKubeconfigLifetime/2 {
				t.Errorf("certificate is valid for %s, want about DefaultLifetime", left)
			}
		})
	}
}

func TestExpiredOrForeignCertificate(t *testing.T) {
	t.Parallel()
	ca, other := newCA(t, ecKey(t), time.Now().Add(24*time.Hour)), newCA(t, ecKey(t), time.Now().Add(24*time.Hour))
	url := startAPIServer(t, ca)
	issue := func(from authority, now time.Time) string {
		t.Helper()
		issuer := debug.NewKubeconfigIssuer(debug.KubeconfigSettings{
			CACertificate: from.cert, CAKey: from.key, ServerCA: ca.cert, Server: url, Lifetime: config.Duration(10 * time.Minute),
		}, func() time.Time { return now })
		issued, err := issuer.Issue("dora", nil)
		if err != nil {
			t.Fatal(err)
		}
		return issued.YAML
	}
	if id, err := fetchIdentity(t, issue(ca, time.Now())); err != nil || id.User != "dora" {
		t.Fatalf("valid certificate: got %v, %v; want dora", id, err)
	}
	if _, err := fetchIdentity(t, issue(ca, time.Now().Add(-11*time.Minute))); err == nil || !strings.Contains(err.Error(), "tls: ") {
		t.Errorf("expired certificate: got %v, want a TLS error", err)
	}
	if _, err := fetchIdentity(t, issue(other, time.Now())); err == nil || !strings.Contains(err.Error(), "tls: ") {
		t.Errorf("certificate from another CA: got %v, want a TLS error", err)
	}
}

func TestPrivilegedNames(t *testing.T) {
	t.Parallel()
	ca := newCA(t, ecKey(t), time.Now().Add(time.Minute))
	cfg := debug.KubeconfigSettings{CACertificate: ca.cert, CAKey: ca.key, Allow: []string{"system:masters"}}
	strict := debug.NewKubeconfigIssuer(debug.KubeconfigSettings{CACertificate: ca.cert, CAKey: ca.key}, time.Now)
	lenient := debug.NewKubeconfigIssuer(cfg, time.Now)
	for _, tt := range []struct {
		user   string
		groups []string
	}{
		{"dora", []string{"viewers", "system:masters"}},
		{"dora", []string{"system:nodes"}},
		{"dora", []string{"kubeadm:cluster-admins"}},
		{"system:kube-controller-manager", nil},
	} {
		if _, err := strict.Issue(tt.user, tt.groups); !errtest.Is(err, "PERMISSION_DENIED: built-in privileges") {
			t.Errorf("Issue(%s, %v) = %v, want PERMISSION_DENIED: built-in privileges", tt.user, tt.groups, err)
		}
	}
	issued, err := lenient.Issue("debug-user", []string{"system:masters"})
	if err != nil {
		t.Fatal(err)
	}
	if issued.NotAfter.After(ca.leaf.NotAfter) {
		t.Errorf("the certificate outlives its CA by %s", issued.NotAfter.Sub(ca.leaf.NotAfter))
	}
	if _, err := lenient.Issue("debug-user", []string{"system:nodes"}); errs.Code(err) != codes.PermissionDenied {
		t.Errorf("Issue(unlisted group) = %v, want PermissionDenied", err)
	}
}

func TestIssueErrors(t *testing.T) {
	t.Parallel()
	ca := newCA(t, ecKey(t), time.Now().Add(time.Hour))
	good := debug.NewKubeconfigIssuer(debug.KubeconfigSettings{CACertificate: ca.cert, CAKey: ca.key}, time.Now)
	for name, err := range map[string]error{
		"no user":         issue(good, ""),
		"empty group":     issue(good, "dora", ""),
		"control":         issue(good, "do\nra"),
		"long":            issue(good, strings.Repeat("x", 300)),
		"too many groups": issue(good, "dora", strings.Split(strings.Repeat("g ", 40), " ")...),
	} {
		if errs.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: unexpected result %v", name, err)
		}
	}
	old, other := newCA(t, ecKey(t), time.Now().Add(-time.Hour)), newCA(t, ecKey(t), time.Now().Add(time.Hour))
	for name, cfg := range map[string]debug.KubeconfigSettings{
		"missing files": {CACertificate: ca.cert + "x", CAKey: ca.key},
		"foreign key":   {CACertificate: ca.cert, CAKey: other.key},
		"expired CA":    {CACertificate: old.cert, CAKey: old.key},
	} {
		err := issue(debug.NewKubeconfigIssuer(cfg, time.Now), "dora")
		if errs.Code(err) != codes.Unavailable || errs.From(err).Hint == "" {
			t.Errorf("%s: unexpected result %v", name, err)
		}
	}
	keyAsCertificate := debug.KubeconfigSettings{CACertificate: ca.key, CAKey: ca.key}
	if key, err := os.ReadFile(ca.key); err != nil ||
		bytes.Contains([]byte(issue(debug.NewKubeconfigIssuer(keyAsCertificate, time.Now), "d").Error()), key[40:80]) {
		t.Errorf("error message leaks the CA key (read error: %v)", err)
	}
}

func issue(i *debug.KubeconfigIssuer, user string, groups ...string) error {
	_, err := i.Issue(user, groups)
	return err
}
