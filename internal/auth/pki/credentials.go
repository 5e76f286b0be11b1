package pki

import (
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/format"
	"trivet/internal/sys/fsutil"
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
	credentialsExistHint = "choose another directory, or remove the existing credentials if they are unused"
	credentialsHint      = "the credentials are incomplete or corrupt; replace them with newly issued ones"
)

// Credentials holds the certificate chain of a process, its private key
// and the cluster's roots. It is immutable.
type Credentials struct {
	// ID is the identity of the leaf.
	ID ID
	// NotBefore and NotAfter are those of the leaf. An issuing CA is valid whenever its root is.
	NotBefore, NotAfter time.Time

	dir     string // empty for in-memory credentials
	warning string
	rootPEM []byte
	keyPEM  []byte
	chain   []*x509.Certificate
	cert    tls.Certificate
	roots   *x509.CertPool
}

// ParseCredentials parses PEM credentials. It verifies that the key matches the leaf,
// that the leaf has an identity and that it chains to a root. Use ValidAt to check
// expiry.
func ParseCredentials(rootPEM, chainPEM, keyPEM []byte) (*Credentials, error) {
	return parseCredentials(rootPEM, chainPEM, keyPEM, "")
}

func parseCredentials(rootPEM, chainPEM, keyPEM []byte, dir string) (*Credentials, error) {
	rootName := filepath.Join(dir, RootFile)
	chainName := filepath.Join(dir, ChainFile)
	keyName := filepath.Join(dir, KeyFile)
	rootCerts, err := parseCerts(rootPEM, rootName)
	if err != nil {
		return nil, withHint(err, credentialsHint)
	}
	chain, err := parseCerts(chainPEM, chainName)
	if err != nil {
		return nil, withHint(err, credentialsHint)
	}
	key, err := parseKey(keyPEM, keyName)
	if err != nil {
		return nil, withHint(err, credentialsHint)
	}
	if !keyMatches(chain[0], key) {
		return nil, errs.New(codes.FailedPrecondition, ReasonKeyMismatch,
			"%s does not match the first certificate in %s", keyName, chainName).
			WithHint("use a key and certificate that were issued together")
	}
	creds := &Credentials{
		dir: dir, rootPEM: rootPEM, keyPEM: keyPEM, chain: chain, roots: x509.NewCertPool(),
		NotBefore: chain[0].NotBefore, NotAfter: chain[0].NotAfter,
	}
	creds.ID, err = CertID(chain[0])
	if err != nil {
		return nil, err
	}
	for _, c := range rootCerts {
		creds.roots.AddCert(c)
	}
	// Verify as of NotAfter so that expired credentials can be loaded for renewal.
	if err := verifyChain(chain, creds.roots, x509.ExtKeyUsageClientAuth, creds.NotAfter); err != nil {
		return nil, err
	}
	creds.cert = tlsCertificate(chain, key)
	return creds, nil
}

func tlsCertificate(chain []*x509.Certificate, key *ecdsa.PrivateKey) tls.Certificate {
	c := tls.Certificate{PrivateKey: key, Leaf: chain[0]}
	for _, x := range chain {
		c.Certificate = append(c.Certificate, x.Raw)
	}
	return c
}

// LoadCredentials reads the credentials in dir and verifies them like ParseCredentials. It
// completes a renewal that was interrupted by a crash.
func LoadCredentials(dir string) (*Credentials, error) {
	if err := format.CheckDir(dir, dirVersion); err != nil {
		return nil, err
	}
	data := map[string][]byte{}
	for _, name := range []string{RootFile, ChainFile, KeyFile} {
		creds, err := readFile(dir, name, "specify a directory with complete credentials, or issue new ones")
		if err != nil {
			return nil, err
		}
		data[name] = creds
	}
	creds, err := parseCredentials(data[RootFile], data[ChainFile], data[KeyFile], dir)
	if errs.Reason(err) == ReasonKeyMismatch {
		creds, err = completeReplace(dir, data[RootFile], data[ChainFile], err)
	}
	if err != nil {
		return nil, err
	}
	creds.warning = keyWarning(filepath.Join(dir, KeyFile))
	return creds, nil
}

// keyWarning returns a warning if other users can access the key at path.
func keyWarning(path string) string {
	info, err := os.Stat(path)
	if err != nil || fsutil.IsPrivate(info) {
		return ""
	}
	return fmt.Sprintf("%s has mode %04o and exposes the private key to other users; run: chmod 600 %s", path, info.Mode().Perm(), path)
}

// Write saves c in dir, creating dir if necessary. It fails if any of the files
// exists.
func (c *Credentials) Write(dir string) error {
	return writeNew(dir, credentialsExistHint, []file{
		{RootFile, c.rootPEM},
		{KeyFile, c.keyPEM},
		{ChainFile, encodeCerts(c.chain...)}, // written last to mark completion
	})
}

// Replace saves c in dir, in place of the credentials there. It takes no lock, because the lock
// file may belong to another user, so no process should be renewing them.
func (c *Credentials) Replace(dir string) error {
	if err := writeFile(filepath.Join(dir, nextKeyFile), c.keyPEM); err != nil {
		return err
	}
	return c.replace(dir, nil)
}

// HasExpiredRoot reports whether every root of c has expired at now.
func (c *Credentials) HasExpiredRoot(now time.Time) bool {
	isValid := func(root *x509.Certificate) bool { return !now.After(root.NotAfter) }
	// No leaf outlives its root.
	return now.After(c.NotAfter) && !slices.ContainsFunc(ListCertificates(c.rootPEM), isValid)
}

// ValidAt returns an error with ReasonExpired or ReasonNotYetValid if the chain is
// not valid at now.
func (c *Credentials) ValidAt(now time.Time) error {
	if !now.Before(c.NotBefore) && !now.After(c.NotAfter) {
		return nil
	}
	hint := renewHint(c.ID, c.dir)
	if c.HasExpiredRoot(now) {
		hint += "; your copy of the root certificate has expired too, so an operator may first have to " + RootHint
	}
	return checkValidity(c.Leaf(), now, "your certificate ("+c.ID.String()+")", hint)
}

// RenewAt returns the time at which a third of the lifetime remains.
func (c *Credentials) RenewAt() time.Time { return c.NotAfter.Add(-c.NotAfter.Sub(c.NotBefore) / 3) }

// IsDue reports whether the certificate needs renewal at now. A certificate that is not valid yet
// does: a clock that was ahead has dated it.
func (c *Credentials) IsDue(now time.Time) bool {
	return now.Before(c.NotBefore) || !now.Before(c.RenewAt())
}

// Warning returns a user-facing warning about file permissions, or "".
func (c *Credentials) Warning() string { return c.warning }

// Leaf returns the leaf certificate. The caller must not modify it.
func (c *Credentials) Leaf() *x509.Certificate { return c.chain[0] }

// Roots returns the trusted roots. The caller must not modify them.
func (c *Credentials) Roots() *x509.CertPool { return c.roots }

// RootPEM returns the contents of RootFile. The caller must not modify them.
func (c *Credentials) RootPEM() []byte { return c.rootPEM }

// ChainPEM returns the contents of ChainFile.
func (c *Credentials) ChainPEM() []byte { return encodeCerts(c.chain...) }
