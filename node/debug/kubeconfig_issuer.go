// This file issues kubeconfigs with short-lived client certificates.
//
// Kubernetes cannot revoke certificates, so lifetimes are short, and users and
// groups with built-in privileges are rejected unless explicitly allowed. Issued
// credentials are not stored.

package debug

import (
	"cmp"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"

	"google.golang.org/grpc/codes"
	"sigs.k8s.io/yaml"

	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
)

// KubeconfigSettings configures GetDebugKubeconfig, which is unavailable without a
// CA.
type KubeconfigSettings struct {
	CACertificate string          `json:"caCertificate,omitempty" doc:"Certificate file of the API server's client CA."`
	CAKey         string          `json:"caKey,omitempty" doc:"Key file of the API server's client CA."`
	ServerCA      string          `json:"serverCA,omitempty" doc:"CA certificate file with which clients verify the API server. Defaults to the value of caCertificate."`
	Server        string          `json:"server,omitempty" doc:"URL of the API server. Defaults to https://127.0.0.1:6443."`
	Lifetime      config.Duration `json:"lifetime,omitempty" doc:"How long an issued kubeconfig is valid. Defaults to 1h."`
	Allow         []string        `json:"allow,omitempty" doc:"Privileged Kubernetes users and groups, such as system:masters, for which the node can issue credentials. Unless you list them here, the node refuses kubeadm:cluster-admins and all names that start with 'system:'."`
}

// Defaults for [KubeconfigSettings].
const (
	// defaultAPIServer is the API server on the local machine.
	defaultAPIServer = "https://127.0.0.1:6443"
	// DefaultKubeconfigLifetime is how long a certificate is valid, unless the CA expires first.
	DefaultKubeconfigLifetime = time.Hour
)

// Request limits.
const (
	maxName   = 256 // bytes in a user or group name
	maxGroups = 32
)

// backdate allows for clock skew on the API server.
const backdate = time.Minute

// KubeconfigIssuer issues kubeconfigs. It rereads the CA for each one, so rotation takes
// effect immediately. It is safe for concurrent use.
type KubeconfigIssuer struct {
	cfg KubeconfigSettings
	now func() time.Time
}

// NewKubeconfigIssuer returns an issuer that uses now as its clock.
func NewKubeconfigIssuer(cfg KubeconfigSettings, now func() time.Time) *KubeconfigIssuer {
	cfg.Server = cmp.Or(cfg.Server, defaultAPIServer)
	cfg.Lifetime = cmp.Or(cfg.Lifetime, config.Duration(DefaultKubeconfigLifetime))
	cfg.ServerCA = cmp.Or(cfg.ServerCA, cfg.CACertificate)
	return &KubeconfigIssuer{cfg: cfg, now: now}
}

// IssuedKubeconfig is a kubeconfig with its certificate's details for auditing.
type IssuedKubeconfig struct {
	// YAML is the kubeconfig, including the private key.
	YAML string
	// Serial is the certificate's serial number in hexadecimal.
	Serial   string
	NotAfter time.Time
}

// Issue returns a kubeconfig for the given user and groups.
func (i *KubeconfigIssuer) Issue(user string, groups []string) (IssuedKubeconfig, error) {
	if err := i.checkIdentity(user, groups); err != nil {
		return IssuedKubeconfig{}, err
	}
	out, err := i.issue(user, groups)
	if err != nil {
		return IssuedKubeconfig{}, errs.Errorf(codes.Unavailable, "issue kubeconfig for %q: %w", user, err).
			WithHint("check that debug.kubeconfig in the node configuration names the API server's client CA")
	}
	return out, nil
}

func (i *KubeconfigIssuer) checkIdentity(user string, groups []string) error {
	if len(groups) > maxGroups {
		return errs.Errorf(codes.InvalidArgument, "too many groups: %d, limit is %d", len(groups), maxGroups).
			WithHint("request only the groups that you need")
	}
	for _, name := range append([]string{user}, groups...) {
		if name == "" || len(name) > maxName || strings.ContainsFunc(name, unicode.IsControl) {
			return errs.Errorf(codes.InvalidArgument, "invalid user or group name %.40q", name).
				WithHint("use 1 to %d printable characters", maxName)
		}
		if isPrivileged(name) && !slices.Contains(i.cfg.Allow, name) {
			return errs.Errorf(codes.PermissionDenied, "%q has built-in privileges in Kubernetes", name).
				WithHint("add it to debug.kubeconfig.allow in the chart's values or the node's configuration, " +
					"or use a name with an explicit role binding")
		}
	}
	return nil
}

// clusterAdmins is the group that kubeadm binds to cluster-admin.
const clusterAdmins = "kubeadm:cluster-admins"

// isPrivileged reports whether Kubernetes or kubeadm grants name permissions by
// default. The system: prefix is reserved for such names: system:masters bypasses
// authorization, and system:nodes can read secrets.
func isPrivileged(name string) bool {
	return strings.HasPrefix(name, "system:") || name == clusterAdmins
}

func (i *KubeconfigIssuer) issue(user string, groups []string) (IssuedKubeconfig, error) {
	serverCA, err := fsutil.ReadText(i.cfg.ServerCA, fsutil.MaxTextBytes)
	if err != nil {
		return IssuedKubeconfig{}, err
	}
	ca, err := tls.LoadX509KeyPair(i.cfg.CACertificate, i.cfg.CAKey)
	if err != nil {
		return IssuedKubeconfig{}, err
	}
	now := i.now()
	if !ca.Leaf.IsCA || now.After(ca.Leaf.NotAfter) {
		return IssuedKubeconfig{}, fmt.Errorf("%s (valid until %s) has expired or is not a CA",
			i.cfg.CACertificate, ca.Leaf.NotAfter.UTC().Format(time.RFC3339))
	}
	end := now.Add(i.cfg.Lifetime.Duration())
	if end.After(ca.Leaf.NotAfter) {
		end = ca.Leaf.NotAfter
	}
	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return IssuedKubeconfig{}, err
	}
	// CreateCertificate generates a random serial number.
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
		Subject:               pkix.Name{CommonName: user, Organization: groups},
		NotBefore:             now.Add(-backdate),
		NotAfter:              end,
		KeyUsage:              x509.KeyUsageDigitalSignature | x509.KeyUsageKeyEncipherment,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
		BasicConstraintsValid: true,
	}, ca.Leaf, public, ca.PrivateKey)
	if err != nil {
		return IssuedKubeconfig{}, err
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return IssuedKubeconfig{}, err
	}
	key, err := x509.MarshalPKCS8PrivateKey(private)
	if err != nil {
		return IssuedKubeconfig{}, err
	}
	text, err := yaml.Marshal(i.document(serverCA,
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})))
	if err != nil {
		return IssuedKubeconfig{}, err
	}
	return IssuedKubeconfig{YAML: string(text), Serial: cert.SerialNumber.Text(16), NotAfter: cert.NotAfter}, nil
}

// document returns the kubeconfig structure. Byte slices marshal as base64, as the
// format requires.
func (i *KubeconfigIssuer) document(serverCA, cert, key []byte) map[string]any {
	const name = "default" // for the cluster, user and context
	one := func(kind string, content map[string]any) []map[string]any {
		return []map[string]any{{"name": name, kind: content}}
	}
	return map[string]any{
		"apiVersion": "v1", "kind": "Config", "current-context": name, "preferences": map[string]any{},
		"clusters": one("cluster", map[string]any{"server": i.cfg.Server, "certificate-authority-data": serverCA}),
		"users":    one("user", map[string]any{"client-certificate-data": cert, "client-key-data": key}),
		"contexts": one("context", map[string]any{"cluster": name, "user": name}),
	}
}
