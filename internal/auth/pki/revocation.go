package pki

import (
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
)

// RevocationFile holds the last known [Revocations] in a credentials or data directory.
const RevocationFile = "revocations.json"

// Revocations lists the certificates that a cluster no longer accepts. All strings are
// results of [Fingerprint]. A list must not be modified once it is in use.
type Revocations struct {
	// Cutoffs maps identity URIs to the time of their last denial, in Unix nanoseconds.
	// Earlier certificates are revoked.
	Cutoffs map[string]int64 `json:"cutoffs,omitempty"`
	// Issuers lists the public keys of retired issuing CAs.
	Issuers []string `json:"issuers,omitempty"`
	// Kept lists the certificates of those issuers that remain valid.
	Kept []string `json:"kept,omitempty"`
	// Users revokes the certificates of users whose denial the cluster may have missed.
	Users Distrust `json:"users,omitzero"`
}

// A Distrust revokes the earlier certificates of all users. See the message of that name in package commandv1.
type Distrust struct {
	Cutoff         int64  `json:"cutoff,omitempty"`
	Operator       string `json:"operator,omitempty"`
	OperatorCutoff int64  `json:"operatorCutoff,omitempty"`
	Founding       bool   `json:"founding,omitempty"`
	SparesOffline  bool   `json:"sparesOffline,omitempty"`
}

// revokes reports whether d revokes a verified leaf. It runs for each message of a stream, so it parses little.
func (d Distrust) revokes(leaf *x509.Certificate) bool {
	if d.Cutoff == 0 || len(leaf.URIs) != 1 || Generation(leaf) >= d.Cutoff {
		return false
	}
	uri := leaf.URIs[0]
	role, _, _ := strings.Cut(strings.TrimPrefix(uri.Path, "/"), "/")
	switch {
	case !Role(role).IsUser(), d.Founding && Role(role) == RoleOperator, d.SparesOffline && IsOffline(leaf):
		return false
	case Fingerprint([]byte(spiffePrefix+uri.Host+uri.Path)) == d.Operator:
		return Generation(leaf) < d.OperatorCutoff
	}
	return true
}

// Fingerprint returns the SHA-256 hash of data in hexadecimal.
func Fingerprint(data []byte) string {
	sum := sha256.Sum256(data)
	return hex.EncodeToString(sum[:])
}

// ParseChain parses one or more PEM certificates.
func ParseChain(data []byte) ([]*x509.Certificate, error) {
	return parseCerts(data, "certificate file")
}

// Encode returns r as JSON. Equal lists have equal encodings.
func (r *Revocations) Encode() []byte {
	data, _ := json.Marshal(r) // cannot fail for these types
	return data
}

// Cutoff returns the Template.Cutoff with which r accepts a certificate for id.
func (r *Revocations) Cutoff(id ID) int64 {
	if id.Role.IsUser() {
		return max(r.lastDenial(id), r.Users.Cutoff)
	}
	return r.lastDenial(id)
}

func (r *Revocations) lastDenial(id ID) int64 { return r.Cutoffs[Fingerprint([]byte(id.String()))] }

// Check returns an error with ReasonRevoked if r revokes a verified chain.
func (r *Revocations) Check(chain []*x509.Certificate) error {
	if len(chain) == 0 {
		return nil
	}
	leaf := chain[0]
	distrusted := r.Users.revokes(leaf)
	if !distrusted && len(r.Cutoffs)+len(r.Issuers) == 0 {
		return nil
	}
	id, err := CertID(leaf)
	var cause string
	switch {
	case err != nil:
		return err
	case Generation(leaf) < r.lastDenial(id):
		cause = "it was issued before the identity was denied"
	case distrusted && r.Users.Founding:
		cause = "it is older than the servers, which do not know the earlier denials"
	case distrusted:
		cause = "it was issued before the cluster was restored or recovered"
	case r.hasRetiredIssuer(chain) && !slices.Contains(r.Kept, Fingerprint(leaf.Raw)):
		cause = "its issuing CA was retired"
	default:
		return nil
	}
	return errs.New(codes.PermissionDenied, ReasonRevoked, "%s is revoked: %s", describeCert(leaf), cause).WithHint("%s", renewHint(id, ""))
}

// hasRetiredIssuer examines all intermediates, because the peer chooses their order.
func (r *Revocations) hasRetiredIssuer(chain []*x509.Certificate) bool {
	return slices.ContainsFunc(chain[1:], func(c *x509.Certificate) bool {
		return slices.Contains(r.Issuers, Fingerprint(c.RawSubjectPublicKeyInfo))
	})
}

// IsOffline reports whether leaf was issued from the CA's files, and not by a cluster.
func IsOffline(leaf *x509.Certificate) bool { return leaf.Subject.SerialNumber == "" }

// Generation returns the Template.Cutoff of leaf or, without a cutoff, its time of issue.
func Generation(leaf *x509.Certificate) int64 {
	if cutoff, err := strconv.ParseInt(leaf.Subject.SerialNumber, 10, 64); err == nil {
		return cutoff
	}
	return leaf.NotBefore.Add(Skew).UnixNano()
}

// storedRevocations is a list with the fingerprint of its encoding.
type storedRevocations struct {
	list    Revocations
	version string
}

var noRevocations = &storedRevocations{version: Fingerprint(new(Revocations).Encode())}

// Revocations returns the list that s enforces.
func (s *Source) Revocations() *Revocations { return &s.revoked.Load().list }

// RevocationVersion returns the fingerprint of the encoding of that list.
func (s *Source) RevocationVersion() string { return s.revoked.Load().version }

// ReadRevocations returns the list in dir, which is empty if dir has none.
func ReadRevocations(dir string) (*Revocations, error) {
	var s Source
	s.revoked.Store(noRevocations)
	err := s.LoadRevocations(dir)
	return s.Revocations(), err
}

// LoadRevocations reads the list in dir, if there is one, and stores later lists there.
// OpenSource calls it for the credentials directory.
func (s *Source) LoadRevocations(dir string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.revokedPath = filepath.Join(dir, RevocationFile)
	data, err := os.ReadFile(s.revokedPath)
	if err == nil {
		err = s.applyRevocations(data)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return invalidError("load %s: %w", s.revokedPath, err).WithHint("delete the file; it is fetched again from the servers")
	}
	return nil
}

// SetRevocations replaces the list with an encoded one. A list that cannot be stored
// takes effect despite the error.
func (s *Source) SetRevocations(data []byte) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if Fingerprint(data) == s.RevocationVersion() {
		return nil
	}
	if err := s.applyRevocations(data); err != nil || s.revokedPath == "" {
		return err
	}
	s.unsavedList = data
	return s.saveRevocations()
}

// saveRevocations stores the list if that is outstanding. s.mu must be held.
func (s *Source) saveRevocations() error {
	if s.unsavedList == nil {
		return nil
	}
	path, list := s.revokedPath, s.unsavedList
	if err := fsutil.Save(path, func() error { return writeFile(path, list) }); err != nil {
		return err
	}
	s.unsavedList = nil
	return nil
}

func (s *Source) applyRevocations(data []byte) error {
	next := &storedRevocations{version: Fingerprint(data)}
	if err := json.Unmarshal(data, &next.list); err != nil {
		return fmt.Errorf("decode revocation list: %w", err)
	}
	s.revoked.Store(next)
	return nil
}

// Recheck returns an error if a chain that passed a handshake has since been revoked or
// has expired. It verifies no signatures and does not block.
func (s *Source) Recheck(chain []*x509.Certificate) error {
	if err := s.Revocations().Check(chain); err != nil {
		return err
	}
	if now := s.now(); now.After(chain[0].NotAfter) {
		return checkValidity(chain[0], now, describeCert(chain[0]), "reconnect with a renewed certificate")
	}
	return nil
}

// IsRevoked reports whether the certificate of s is known to be revoked.
func (s *Source) IsRevoked() bool { return s.Revocations().Check(s.Credentials().chain) != nil }

// MustRenew reports whether the certificate needs replacing regardless of its age: it was
// kept when its issuer was retired, or it is revoked and s is a server, which signs its own.
func (s *Source) MustRenew() bool {
	if s.IsRevoked() {
		return s.Credentials().ID.Role == RoleServer
	}
	return s.Revocations().hasRetiredIssuer(s.Credentials().chain)
}

// Chain returns the leaf and its issuer. The caller must not modify them.
func (c *Credentials) Chain() []*x509.Certificate { return c.chain }
