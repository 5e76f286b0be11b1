package pki

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net/url"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// maxCSR is the maximum CSR size in bytes. A P-256 CSR is about 500.
const maxCSR = 8 << 10

// ServerDNSName is in the certificate of every server and of no other role, so
// that TLS clients without SPIFFE support can verify a server.
const ServerDNSName = "server.trivet"

// DefaultTTL returns the lifetime of a certificate that a server issues for role, unless it
// replaces a longer one.
func DefaultTTL(role Role) time.Duration {
	switch role {
	case RoleServer:
		return 7 * 24 * time.Hour
	case RoleNode, RoleAgent:
		return 24 * time.Hour
	case RoleDebug:
		return time.Hour
	default:
		return 12 * time.Hour
	}
}

// Template describes a leaf.
type Template struct {
	// ID is the identity; its cluster must be the CA's.
	ID ID
	// TTL is the lifetime. Zero means the role's DefaultTTL.
	TTL time.Duration
	// Attributes describes a Kubernetes user. It is required for such a user, and must be empty
	// otherwise.
	Attributes string
	// Cutoff, if not nil, is the identity's entry in [Revocations] as the issuer knows it.
	// A later denial then revokes the certificate regardless of any clock.
	Cutoff *int64
	// Final forbids the renewal of the certificate.
	Final bool
}

// Issue generates a key and issues a certificate for it.
func (ca *CA) Issue(t Template, now time.Time) (*Credentials, error) {
	key, err := newKey()
	if err != nil {
		return nil, err
	}
	chainPEM, err := ca.sign(t, &key.PublicKey, now)
	if err != nil {
		return nil, err
	}
	keyPEM, err := encodeKey(key)
	if err != nil {
		return nil, err
	}
	return ParseCredentials(ca.RootPEM(), chainPEM, keyPEM)
}

// SignCSR issues a certificate for the key in a PEM CSR and returns the PEM chain.
// The identity comes from t; names in the CSR are ignored.
func (ca *CA) SignCSR(csrPEM []byte, t Template, now time.Time) ([]byte, error) {
	pub, err := parseCSR(csrPEM)
	if err != nil {
		return nil, err
	}
	return ca.sign(t, pub, now)
}

// CSRKeyDigest verifies a PEM CSR and returns the SHA-256 hash of its public key.
func CSRKeyDigest(csrPEM []byte) ([]byte, error) {
	pub, err := parseCSR(csrPEM)
	if err != nil {
		return nil, err
	}
	der, err := x509.MarshalPKIXPublicKey(pub)
	if err != nil {
		return nil, invalidError("encode public key: %w", err)
	}
	sum := sha256.Sum256(der)
	return sum[:], nil
}

// parseCSR verifies a PEM CSR and returns its public key.
func parseCSR(csrPEM []byte) (*ecdsa.PublicKey, error) {
	badCSR := func(format string, args ...any) error {
		return errs.New(codes.InvalidArgument, ReasonInvalid, format, args...).
			WithHint("send a PEM certificate request for an ECDSA P-256 key")
	}
	if len(csrPEM) > maxCSR {
		return nil, badCSR("certificate request is %d bytes, limit is %d", len(csrPEM), maxCSR)
	}
	block, _ := pem.Decode(csrPEM)
	if block == nil || block.Type != pemCSR {
		return nil, badCSR("certificate request contains no %q PEM block", pemCSR)
	}
	csr, err := x509.ParseCertificateRequest(block.Bytes)
	if err != nil {
		return nil, badCSR("parse certificate request: %w", err)
	}
	// This comes first, because a signature by a large key is costly to check.
	if !isP256(csr.PublicKey) {
		return nil, badCSR("certificate request is not for an ECDSA P-256 key")
	}
	if err := csr.CheckSignature(); err != nil {
		return nil, badCSR("check signature of certificate request: %w", err)
	}
	return csr.PublicKey.(*ecdsa.PublicKey), nil
}

// NewCSR generates a key and a CSR for it. Pass the key and the signed chain to
// ParseCredentials.
func NewCSR() (csrPEM, keyPEM []byte, err error) {
	key, err := newKey()
	if err != nil {
		return nil, nil, err
	}
	if keyPEM, err = encodeKey(key); err != nil {
		return nil, nil, err
	}
	csrPEM, err = createCSR(key)
	return csrPEM, keyPEM, err
}

// createCSR returns a PEM CSR for key.
func createCSR(key *ecdsa.PrivateKey) ([]byte, error) {
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, key)
	if err != nil {
		return nil, invalidError("create certificate request: %w", err)
	}
	return pem.EncodeToMemory(&pem.Block{Type: pemCSR, Bytes: der}), nil
}

func (ca *CA) sign(t Template, pub *ecdsa.PublicKey, now time.Time) ([]byte, error) {
	if err := t.ID.Validate(); err != nil {
		return nil, err
	}
	if t.ID.Cluster != ca.Cluster {
		return nil, errs.New(codes.InvalidArgument, ReasonWrongCluster,
			"issue certificate for %s: CA belongs to cluster %q", t.ID, ca.Cluster).
			WithHint("request spiffe://%s/%s/%s", ca.Cluster, t.ID.Role, t.ID.Name)
	}
	if err := checkAttributes(t); err != nil {
		return nil, err
	}
	end, err := ca.leafExpiry(t, now)
	if err != nil {
		return nil, err
	}
	tmpl := &x509.Certificate{
		Subject:               pkix.Name{Organization: []string{ca.Cluster}, CommonName: commonName(t.ID)},
		URIs:                  []*url.URL{t.ID.URI()},
		NotBefore:             now.Add(-Skew),
		NotAfter:              end,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	if t.Cutoff != nil {
		tmpl.Subject.SerialNumber = strconv.FormatInt(*t.Cutoff, 10)
	}
	if t.Final {
		tmpl.Subject.OrganizationalUnit = []string{finalUnit}
	}
	if t.Attributes != "" {
		tmpl.Subject.ExtraNames = []pkix.AttributeTypeAndValue{{Type: oidDescription, Value: t.Attributes}}
	}
	if t.ID.Role == RoleServer {
		tmpl.DNSNames = []string{ServerDNSName}
	}
	if t.ID.Role.needsServerAuth() {
		tmpl.ExtKeyUsage = append(tmpl.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
	}
	leaf, err := sign(tmpl, ca.issuing, pub, ca.issuingKey)
	if err != nil {
		return nil, err
	}
	return encodeCerts(leaf, ca.issuing), nil
}

// leafExpiry returns the expiry for t, which is never after the expiry of the root.
func (ca *CA) leafExpiry(t Template, now time.Time) (time.Time, error) {
	if err := checkValidity(ca.root, now, "root CA", RootHint); err != nil {
		return time.Time{}, err
	}
	ttl := cmp.Or(t.TTL, DefaultTTL(t.ID.Role))
	left := ca.NotAfter().Sub(now)
	if ttl < 0 || ttl > left+Skew {
		return time.Time{}, errs.Errorf(codes.InvalidArgument,
			"issue certificate for %s: lifetime %s is out of range; the root CA expires at %s",
			t.ID, ttl, formatTime(ca.NotAfter())).
			WithHint("request at most %s", left.Truncate(time.Minute))
	}
	// Trim up to Skew so that RootTTL can be requested from a new CA.
	return now.Add(min(ttl, left)), nil
}

// commonName returns a display name within X.509's 64-byte limit. It is not used
// for authentication.
func commonName(id ID) string {
	if s := string(id.Role) + "/" + id.Name; len(s) <= 64 {
		return s
	}
	return string(id.Role)
}
