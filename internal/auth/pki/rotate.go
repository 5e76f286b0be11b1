package pki

import (
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
)

// Files of a prepared but uncommitted issuing CA.
const (
	caNextCert = "issuing.next.crt"
	caNextKey  = "issuing.next.key"
)

// ParseCA parses a CA from PEM. One of the roots must have signed the issuing
// certificate. It does not check expiry.
func ParseCA(rootsPEM, issuingPEM, keyPEM []byte) (*CA, error) {
	roots, err := parseCerts(rootsPEM, "root bundle")
	if err != nil {
		return nil, err
	}
	issuing, err := parseCerts(issuingPEM, "issuing CA")
	if err != nil {
		return nil, err
	}
	key, err := parseKey(keyPEM, "issuing CA key")
	if err != nil {
		return nil, err
	}
	if !keyMatches(issuing[0], key) {
		return nil, errs.New(codes.InvalidArgument, ReasonKeyMismatch, "key does not match the issuing CA certificate").
			WithHint("use the key and certificate of the same CA")
	}
	for _, root := range roots {
		if issuing[0].CheckSignatureFrom(root) != nil {
			continue
		}
		cluster, err := caCluster(root)
		if err != nil {
			return nil, err
		}
		if !issuing[0].IsCA || !issuing[0].MaxPathLenZero {
			return nil, invalidError("issuing certificate must be a CA with a path length of 0").
				WithHint("create it with: trivet admin ca rotate --dir DIR")
		}
		return &CA{Cluster: cluster, root: root, issuing: issuing[0], issuingKey: key}, nil
	}
	return nil, errs.New(codes.FailedPrecondition, ReasonForeignCA, "issuing CA is not signed by a trusted root").
		WithHint("%s", foreignHint)
}

// IssuingPEM returns the issuing CA and its key, both PEM.
func (ca *CA) IssuingPEM() (cert, key []byte, err error) {
	key, err = encodeKey(ca.issuingKey)
	return encodeCerts(ca.issuing), key, err
}

// Issuing returns the issuing certificate. The caller must not modify it.
func (ca *CA) Issuing() *x509.Certificate { return ca.issuing }

// Root returns the root that signed the issuing CA. The caller must not modify it.
func (ca *CA) Root() *x509.Certificate { return ca.root }

// Serial returns cert's serial number in hexadecimal.
func Serial(cert *x509.Certificate) string { return cert.SerialNumber.Text(16) }

// PrepareIssuing creates the next issuing CA in dir without activating it, or
// returns the one already prepared. Creating it requires the root key.
func PrepareIssuing(dir string, now time.Time) (*CA, error) {
	ca, err := LoadCA(dir) // completes an interrupted commit
	if err != nil {
		return nil, err
	}
	if next, err := loadNext(dir, ca); err == nil {
		return next, nil
	} else if !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	root, err := ca.loadRoot(dir, "rotation needs the root key")
	if err != nil {
		return nil, err
	}
	next, err := root.NewCA(now)
	if err != nil {
		return nil, err
	}
	certPEM, keyPEM, err := next.IssuingPEM()
	if err != nil {
		return nil, err
	}
	// An interrupted attempt may have left a key without a certificate.
	if err := os.Remove(filepath.Join(dir, caNextKey)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("remove stale key: %w", err)
	}
	if err := writeNew(dir, "", []file{{caNextKey, keyPEM}, {caNextCert, certPEM}}); err != nil {
		return nil, err
	}
	return next, nil
}

// CommitIssuing activates the issuing CA created by PrepareIssuing. It is
// idempotent.
func CommitIssuing(dir string) error {
	if _, err := os.Lstat(filepath.Join(dir, caNextCert)); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	err := os.Rename(filepath.Join(dir, caNextKey), filepath.Join(dir, caIssuingKey))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("activate issuing CA: %w", err)
	}
	// After a crash here, LoadCA detects the key mismatch and finishes the commit.
	if err := os.Rename(filepath.Join(dir, caNextCert), filepath.Join(dir, caIssuingCert)); err != nil {
		return fmt.Errorf("activate issuing CA: %w", err)
	}
	return fsutil.SyncDir(dir)
}

// loadNext reads the prepared issuing CA.
func loadNext(dir string, ca *CA) (*CA, error) {
	certPEM, err := os.ReadFile(filepath.Join(dir, caNextCert))
	if err != nil {
		return nil, err
	}
	keyPEM, err := os.ReadFile(filepath.Join(dir, caNextKey))
	if err != nil {
		return nil, err
	}
	return ParseCA(ca.RootPEM(), certPEM, keyPEM)
}
