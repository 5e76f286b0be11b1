package pki

import (
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/fsutil"
)

// File names in a credentials directory.
const (
	// RootFile holds the root certificate, or two during root rotation.
	RootFile = "ca.crt"
	// ChainFile holds the leaf and the issuing CA, in this order.
	ChainFile = "tls.crt"
	// KeyFile holds the leaf's private key, PKCS #8.
	KeyFile = "tls.key"
)

const (
	bundleExistsHint = "choose another directory, or remove the existing credentials if they are unused"
	bundleHint       = "the credentials are incomplete or corrupt; replace them with newly issued ones"
)

// A Bundle holds a process's credentials: its certificate chain, its private key
// and the cluster's roots. It is immutable.
type Bundle struct {
	// ID is the identity of the leaf.
	ID ID
	// NotBefore and NotAfter bound the period in which the entire chain is valid.
	NotBefore, NotAfter time.Time

	dir     string // empty for in-memory credentials
	warning string
	rootPEM []byte
	keyPEM  []byte
	chain   []*x509.Certificate
	cert    tls.Certificate
	roots   *x509.CertPool
}

// ParseBundle parses PEM credentials. It verifies that the key matches the leaf,
// that the leaf has an identity and that it chains to a root. Use ValidAt to check
// expiry.
func ParseBundle(rootPEM, chainPEM, keyPEM []byte) (*Bundle, error) {
	return parseBundle(rootPEM, chainPEM, keyPEM, "")
}

func parseBundle(rootPEM, chainPEM, keyPEM []byte, dir string) (*Bundle, error) {
	rootName := filepath.Join(dir, RootFile)
	chainName := filepath.Join(dir, ChainFile)
	keyName := filepath.Join(dir, KeyFile)
	rootCerts, err := parseCerts(rootPEM, rootName)
	if err != nil {
		return nil, withHint(err, bundleHint)
	}
	chain, err := parseCerts(chainPEM, chainName)
	if err != nil {
		return nil, withHint(err, bundleHint)
	}
	key, err := parseKey(keyPEM, keyName)
	if err != nil {
		return nil, withHint(err, bundleHint)
	}
	if !keyMatches(chain[0], key) {
		return nil, errs.New(codes.FailedPrecondition, ReasonKeyMismatch,
			"%s does not match the first certificate in %s", keyName, chainName).
			WithHint("use a key and certificate that were issued together")
	}
	b := &Bundle{
		dir: dir, rootPEM: rootPEM, keyPEM: keyPEM, chain: chain, roots: x509.NewCertPool(),
		NotBefore: chain[0].NotBefore, NotAfter: chain[0].NotAfter,
	}
	if b.ID, err = CertID(chain[0]); err != nil {
		return nil, err
	}
	for _, c := range rootCerts {
		b.roots.AddCert(c)
	}
	for _, c := range chain[1:] {
		if c.NotAfter.Before(b.NotAfter) {
			b.NotAfter = c.NotAfter
		}
		if c.NotBefore.After(b.NotBefore) {
			b.NotBefore = c.NotBefore
		}
	}
	// Verify as of NotAfter so that expired credentials can be loaded for renewal.
	if err := verifyChain(chain, b.roots, x509.ExtKeyUsageClientAuth, b.NotAfter); err != nil {
		return nil, err
	}
	b.cert = tlsCertificate(chain, key)
	return b, nil
}

func tlsCertificate(chain []*x509.Certificate, key *ecdsa.PrivateKey) tls.Certificate {
	c := tls.Certificate{PrivateKey: key, Leaf: chain[0]}
	for _, x := range chain {
		c.Certificate = append(c.Certificate, x.Raw)
	}
	return c
}

// LoadBundle reads the credentials in dir and verifies them like ParseBundle. It
// completes a renewal that was interrupted by a crash.
func LoadBundle(dir string) (*Bundle, error) {
	data := map[string][]byte{}
	for _, name := range []string{RootFile, ChainFile, KeyFile} {
		b, err := readFile(dir, name, "specify a directory with complete credentials, or issue new ones")
		if err != nil {
			return nil, err
		}
		data[name] = b
	}
	b, err := parseBundle(data[RootFile], data[ChainFile], data[KeyFile], dir)
	if errs.Reason(err) == ReasonKeyMismatch {
		b, err = completeReplace(dir, data[RootFile], data[ChainFile], err)
	}
	if err != nil {
		return nil, err
	}
	b.warning = keyWarning(filepath.Join(dir, KeyFile))
	return b, nil
}

// keyWarning returns a warning if other users can access the key at path.
func keyWarning(path string) string {
	info, err := os.Stat(path)
	if err != nil || fsutil.IsPrivate(info) {
		return ""
	}
	return fmt.Sprintf("%s has mode %04o and exposes the private key to other users; run: chmod 600 %s", path, info.Mode().Perm(), path)
}

// Write saves b in dir, creating dir if necessary. It fails if any of the files
// exists.
func (b *Bundle) Write(dir string) error {
	return writeNew(dir, bundleExistsHint, []file{
		{RootFile, b.rootPEM},
		{KeyFile, b.keyPEM},
		{ChainFile, encodeCerts(b.chain...)}, // written last to mark completion
	})
}

// ValidAt returns an error with ReasonExpired or ReasonNotYetValid if the chain is
// not valid at now.
func (b *Bundle) ValidAt(now time.Time) error {
	hint := renewHint(b.ID, b.dir)
	if err := checkValidity(b.Leaf(), now, "your certificate ("+b.ID.String()+")", hint); err != nil {
		return err
	}
	for _, c := range b.chain[1:] {
		if err := checkValidity(c, now, "the issuing CA of your certificate ("+b.ID.String()+")", hint); err != nil {
			return err
		}
	}
	return nil
}

// RenewAt returns the time at which a third of the lifetime remains. The lifetime
// is capped at the role's default, so that a long-lived certificate is not replaced
// early by a short-lived one.
func (b *Bundle) RenewAt() time.Time {
	lifetime := min(b.NotAfter.Sub(b.NotBefore), DefaultTTL(b.ID.Role)+Skew)
	return b.NotAfter.Add(-lifetime / 3)
}

// Warning returns a user-facing warning about file permissions, or "".
func (b *Bundle) Warning() string { return b.warning }

// Leaf returns the leaf certificate. The caller must not modify it.
func (b *Bundle) Leaf() *x509.Certificate { return b.chain[0] }

// Roots returns the trusted roots. The caller must not modify them.
func (b *Bundle) Roots() *x509.CertPool { return b.roots }

// RootPEM returns the contents of RootFile. The caller must not modify them.
func (b *Bundle) RootPEM() []byte { return b.rootPEM }

// ChainPEM returns the contents of ChainFile.
func (b *Bundle) ChainPEM() []byte { return encodeCerts(b.chain...) }
