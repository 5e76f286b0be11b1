package provision

import (
	"bytes"
	"encoding/pem"
	"fmt"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/seal"
	"trivet/internal/errs"
)

// KindIssuing is the kind and ID prefix of issuing CA rows.
const KindIssuing = "issuing"

// IssuingFile names the file that holds an encoded [SealedCA] in a server's
// credentials and data directories.
const IssuingFile = "issuing.sealed"

const (
	pemCert   = "CERTIFICATE"
	pemSealed = "TRIVET SEALED KEY"
)

// A SealedCA is an issuing CA with an encrypted private key.
type SealedCA struct {
	ID          string // key of its row in the state
	Certificate []byte // PEM
	SealedKey   []byte
}

// SealIssuing returns the content of an [IssuingFile] for ca.
func SealIssuing(ring *seal.Keyring, ca *pki.CA) ([]byte, error) {
	i, err := SealCA(ring, ca)
	if err != nil {
		return nil, err
	}
	return i.Encode(), nil
}

// SealCA encrypts the issuing key of ca with ring.
func SealCA(ring *seal.Keyring, ca *pki.CA) (SealedCA, error) {
	cert, key, err := ca.IssuingPEM()
	if err != nil {
		return SealedCA{}, err
	}
	id := KindIssuing + "/" + pki.Serial(ca.Issuing())
	return SealedCA{ID: id, Certificate: cert, SealedKey: ring.Seal(id, key)}, nil
}

// Encode returns the certificate and sealed key as PEM.
func (i SealedCA) Encode() []byte {
	out := bytes.Clone(i.Certificate)
	return append(out, pem.EncodeToMemory(&pem.Block{Type: pemSealed, Headers: map[string]string{"Id": i.ID}, Bytes: i.SealedKey})...)
}

// DecodeSealedCA parses the result of [SealedCA.Encode].
func DecodeSealedCA(data []byte) (SealedCA, error) {
	bad := func() (SealedCA, error) {
		return SealedCA{}, errs.New(codes.FailedPrecondition, pki.ReasonInvalid,
			"%s does not contain an issuing CA and its sealed key", IssuingFile).
			WithHint("copy it from another server's credentials or data directory")
	}
	cert, rest := pem.Decode(data)
	if cert == nil || cert.Type != pemCert {
		return bad()
	}
	key, _ := pem.Decode(rest)
	if key == nil || key.Type != pemSealed {
		return bad()
	}
	return SealedCA{ID: key.Headers["Id"], Certificate: pem.EncodeToMemory(cert), SealedKey: key.Bytes}, nil
}

// Open decrypts the key and returns a CA that chains to the PEM-encoded roots.
func (i SealedCA) Open(ring *seal.Keyring, roots []byte) (*pki.CA, error) {
	key, err := ring.Open(i.ID, i.SealedKey)
	if err != nil {
		return nil, fmt.Errorf("open the issuing CA's key: %w", err)
	}
	return pki.ParseCA(roots, i.Certificate, key)
}
