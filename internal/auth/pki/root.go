package pki

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/x509"
	"path/filepath"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// A Root is a root certificate with its private key. It is immutable.
type Root struct {
	cluster string
	cert    *x509.Certificate
	key     *ecdsa.PrivateKey
}

// NewRoot generates a root for cluster that is valid for [RootTTL].
func NewRoot(cluster string, now time.Time) (*Root, error) {
	if err := ValidateCluster(cluster); err != nil {
		return nil, err
	}
	key, err := newKey()
	if err != nil {
		return nil, err
	}
	return signRoot(cluster, key, nil, now)
}

// signRoot certifies key for [RootTTL]. keyID is nil for a new key.
func signRoot(cluster string, key *ecdsa.PrivateKey, keyID []byte, now time.Time) (*Root, error) {
	tmpl := caTemplate(cluster, "trivet root CA", now.Add(RootTTL))
	tmpl.MaxPathLen, tmpl.SubjectKeyId = 1, keyID
	cert, err := sign(tmpl, tmpl, &key.PublicKey, key)
	if err != nil {
		return nil, err
	}
	return &Root{cluster: cluster, cert: cert, key: key}, nil
}

func isRootDue(root *x509.Certificate, now time.Time) bool {
	return root.NotAfter.Sub(now) < RootRenewal
}

// Renew returns r or, if r expires within [RootRenewal], a root with the same name and key that
// is valid for [RootTTL]. Issuing CAs, leaves and tokens are valid under both.
func (r *Root) Renew(now time.Time) (*Root, error) {
	if !isRootDue(r.cert, now) {
		return r, nil
	}
	return signRoot(r.cluster, r.key, r.cert.SubjectKeyId, now)
}

// RenewCA is like [LoadCA], but first applies [Root.Renew] to the root in dir. Without the root
// key, it fails only if the root has expired.
func RenewCA(dir string, now time.Time) (*CA, error) {
	ca, err := LoadCA(dir)
	if err != nil || !isRootDue(ca.root, now) {
		return ca, err
	}
	root, err := ca.loadRoot(dir, "the root certificate has expired")
	if errs.Code(err) == codes.NotFound && now.Before(ca.NotAfter()) {
		return ca, nil
	}
	if err != nil {
		return nil, err
	}
	if root, err = root.Renew(now); err != nil {
		return nil, err
	}
	ca.root = root.cert
	return ca, writeFile(filepath.Join(dir, caRootCert), ca.RootPEM())
}

// loadRoot reads the root key of ca from dir. need tells the user why it is needed.
func (ca *CA) loadRoot(dir, need string) (*Root, error) {
	keyPEM, err := readFile(dir, caRootKey, need+"; temporarily restore "+caRootKey+" from offline storage")
	if err != nil {
		return nil, err
	}
	return ParseRoot(ca.RootPEM(), keyPEM)
}

// Renews reports whether next is root or a renewal of it.
func Renews(next, root *x509.Certificate) bool {
	sameKey := bytes.Equal(next.RawSubjectPublicKeyInfo, root.RawSubjectPublicKeyInfo)
	return sameKey && !next.NotAfter.Before(root.NotAfter) && next.CheckSignatureFrom(root) == nil
}

// Certificate returns the root certificate. The caller must not modify it.
func (r *Root) Certificate() *x509.Certificate { return r.cert }

// Cluster returns the name of the cluster.
func (r *Root) Cluster() string { return r.cluster }

// ParseRoot parses the result of [Root.PEM]. It does not check expiry.
func ParseRoot(certPEM, keyPEM []byte) (*Root, error) {
	certs, err := parseCerts(certPEM, caRootCert)
	if err != nil {
		return nil, err
	}
	key, err := parseKey(keyPEM, caRootKey)
	if err != nil {
		return nil, err
	}
	if !keyMatches(certs[0], key) {
		return nil, errs.New(codes.FailedPrecondition, ReasonKeyMismatch, "%s does not match %s", caRootKey, caRootCert).
			WithHint("restore the key that matches this root certificate")
	}
	cluster, err := caCluster(certs[0])
	if err != nil {
		return nil, err
	}
	return &Root{cluster: cluster, cert: certs[0], key: key}, nil
}

// PEM returns the certificate and its key.
func (r *Root) PEM() (cert, key []byte, err error) {
	key, err = encodeKey(r.key)
	return encodeCerts(r.cert), key, err
}

// NewCA generates an issuing CA. It has no expiry of its own, so it lasts as long as r and its
// renewals, and renewing the root changes nothing in a cluster's state.
func (r *Root) NewCA(now time.Time) (*CA, error) {
	if err := checkValidity(r.cert, now, "root CA", RootHint); err != nil {
		return nil, err
	}
	key, err := newKey()
	if err != nil {
		return nil, err
	}
	tmpl := caTemplate(r.cluster, "trivet issuing CA", noExpiry)
	tmpl.MaxPathLenZero = true
	issuing, err := sign(tmpl, r.cert, &key.PublicKey, r.key)
	if err != nil {
		return nil, err
	}
	return &CA{Cluster: r.cluster, root: r.cert, issuing: issuing, issuingKey: key}, nil
}

// HashRootPEM returns the [RootHash] of the first certificate in rootPEM.
func HashRootPEM(rootPEM []byte) ([]byte, error) {
	certs, err := parseCerts(rootPEM, RootFile)
	if err != nil {
		return nil, err
	}
	return RootHash(certs[0]), nil
}
