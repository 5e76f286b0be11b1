package pki

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"net/url"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/format"
)

const (
	// RootTTL is the lifetime of a root certificate. No leaf outlives it.
	RootTTL = 10 * 365 * 24 * time.Hour
	// RootRenewal is how long before its expiry a root is due for renewal. That needs a person
	// and the root key, so it leaves a year.
	RootRenewal = 365 * 24 * time.Hour
)

// noExpiry is the date of a certificate without an expiry (RFC 5280, section 4.1.2.5).
var noExpiry = time.Date(9999, time.December, 31, 23, 59, 59, 0, time.UTC)

// HasOwnExpiry reports whether c is an issuing CA with an end date, as the first release made them, for
// a year. trivet ignores that date, but other programs do not.
func HasOwnExpiry(c *x509.Certificate) bool {
	return c.IsCA && c.MaxPathLenZero && c.NotAfter.Before(noExpiry)
}

// RootHint is the hint for a root certificate that expires.
const RootHint = `renew the root; see "The root certificate expires" in docs/guides/runbook.md`

// Names of the files in a CA directory.
const (
	caRootCert    = "root.crt"
	caRootKey     = "root.key"
	caIssuingCert = "issuing.crt"
	caIssuingKey  = "issuing.key"
)

const (
	caExistsHint = "a new CA would invalidate existing credentials; choose another directory, " +
		"or remove the existing CA if it is unused"
	caMissingHint = "specify the directory created by trivet admin ca init"
)

// A CA issues a cluster's certificates. Its root signs only issuing CAs, which sign
// leaves. A CA is immutable.
type CA struct {
	// Cluster is the trust domain of everything the CA issues.
	Cluster string

	root       *x509.Certificate
	issuing    *x509.Certificate
	issuingKey *ecdsa.PrivateKey
}

// InitCA creates a CA for cluster in dir, which must not already contain one. The
// caller should advise the user to move root.key offline.
func InitCA(dir, cluster string, now time.Time) (*CA, error) {
	root, err := NewRoot(cluster, now)
	if err != nil {
		return nil, err
	}
	ca, err := root.NewCA(now)
	if err != nil {
		return nil, err
	}
	rootPEM, rootKeyPEM, err := root.PEM()
	if err != nil {
		return nil, err
	}
	issuingPEM, issuingKeyPEM, err := ca.IssuingPEM()
	if err != nil {
		return nil, err
	}
	err = writeNew(dir, caExistsHint, []file{
		{caRootKey, rootKeyPEM},
		{caRootCert, rootPEM},
		{caIssuingKey, issuingKeyPEM},
		{caIssuingCert, issuingPEM},
	})
	if err != nil {
		return nil, err
	}
	return ca, nil
}

// LoadCA reads the CA in dir. It does not need the root key or check expiry.
func LoadCA(dir string) (*CA, error) {
	if err := format.CheckDir(dir, dirVersion); err != nil {
		return nil, err
	}
	root, err := readCACert(dir, caRootCert)
	if err != nil {
		return nil, err
	}
	issuing, err := readCACert(dir, caIssuingCert)
	if err != nil {
		return nil, err
	}
	data, err := readFile(dir, caIssuingKey, caMissingHint)
	if err != nil {
		return nil, err
	}
	key, err := parseKey(data, filepath.Join(dir, caIssuingKey))
	if err != nil {
		return nil, withHint(err, caMissingHint)
	}
	if !keyMatches(issuing, key) {
		// CommitIssuing may have been interrupted after replacing the key.
		if next, err := readCACert(dir, caNextCert); err == nil && keyMatches(next, key) {
			if err := CommitIssuing(dir); err != nil {
				return nil, err
			}
			issuing = next
		}
	}
	if !keyMatches(issuing, key) {
		return nil, errs.New(codes.FailedPrecondition, ReasonKeyMismatch,
			"%s does not match %s in %s", caIssuingKey, caIssuingCert, dir).
			WithHint("the files belong to different CAs; restore them from the same backup")
	}
	if err := issuing.CheckSignatureFrom(root); err != nil {
		return nil, errs.New(codes.FailedPrecondition, ReasonForeignCA,
			"%s in %s was not signed by %s: %w", caIssuingCert, dir, caRootCert, err).
			WithHint("the files belong to different CAs; restore them from the same backup")
	}
	cluster, err := caCluster(root)
	if err != nil {
		return nil, err
	}
	return &CA{Cluster: cluster, root: root, issuing: issuing, issuingKey: key}, nil
}

// readCACert returns the first certificate in the named file of a CA's directory.
func readCACert(dir, name string) (*x509.Certificate, error) {
	data, err := readFile(dir, name, caMissingHint)
	if err != nil {
		return nil, err
	}
	certs, err := parseCerts(data, filepath.Join(dir, name))
	if err != nil {
		return nil, withHint(err, caMissingHint)
	}
	return certs[0], nil
}

// RootPEM returns the PEM-encoded root certificate.
func (ca *CA) RootPEM() []byte { return encodeCerts(ca.root) }

// NotAfter returns the expiry of the root. The issuing CA has none of its own.
func (ca *CA) NotAfter() time.Time { return ca.root.NotAfter }

// Supersedes reports whether creds belong to the cluster of ca, and have expired at now or
// predate a renewal of the root.
func (ca *CA) Supersedes(creds *Credentials, now time.Time) bool {
	return slices.ContainsFunc(ListCertificates(creds.rootPEM), func(root *x509.Certificate) bool {
		return Renews(ca.root, root) && (now.After(creds.NotAfter) || ca.NotAfter().After(root.NotAfter))
	})
}

// caTemplate returns a CA certificate template. It records the cluster as a SPIFFE
// URI without a path, which is never a valid leaf identity.
func caTemplate(cluster, name string, notAfter time.Time) *x509.Certificate {
	return &x509.Certificate{
		Subject:               pkix.Name{Organization: []string{cluster}, CommonName: name},
		URIs:                  []*url.URL{{Scheme: "spiffe", Host: cluster}},
		NotBefore:             time.Unix(0, 0), // so that a clock that is ahead does no lasting harm
		NotAfter:              notAfter,
		IsCA:                  true,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
}

func caCluster(root *x509.Certificate) (string, error) {
	if !root.IsCA || len(root.URIs) != 1 || root.URIs[0].Scheme != "spiffe" || root.URIs[0].Path != "" {
		return "", invalidError("root certificate has no cluster name").WithHint("%s", caMissingHint)
	}
	cluster := root.URIs[0].Host
	if err := ValidateCluster(cluster); err != nil {
		return "", err
	}
	return cluster, nil
}

func newKey() (*ecdsa.PrivateKey, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, invalidError("generate key: %w", err)
	}
	return key, nil
}

func sign(tmpl, parent *x509.Certificate, pub *ecdsa.PublicKey, key *ecdsa.PrivateKey) (*x509.Certificate, error) {
	// crypto/x509 generates a random serial number if the template has none.
	der, err := x509.CreateCertificate(rand.Reader, tmpl, parent, pub, key)
	if err != nil {
		return nil, invalidError("sign certificate: %w", err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, invalidError("parse new certificate: %w", err)
	}
	return cert, nil
}

func withHint(err error, hint string) error {
	e := errs.From(err)
	if e.Hint != "" {
		return e
	}
	return e.WithHint("%s", hint)
}
