package modbundle

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
)

// signedMessage returns the bytes to sign. The prefix keeps signatures made for
// other purposes from being accepted.
func signedMessage(d Digest) []byte { return []byte("trivet module bundle " + d.String() + "\n") }

// Sign returns the signature of the bundle with digest d.
func Sign(key ed25519.PrivateKey, d Digest) []byte { return ed25519.Sign(key, signedMessage(d)) }

// Verify returns the trusted key that signed the bundle, or an [errs.Error].
func Verify(trusted []ed25519.PublicKey, d Digest, signature []byte) (ed25519.PublicKey, error) {
	for _, key := range trusted {
		if len(key) == ed25519.PublicKeySize && ed25519.Verify(key, signedMessage(d), signature) {
			return key, nil
		}
	}
	problem := "is not signed by a trusted key"
	if len(signature) == 0 {
		problem = "is not signed"
	}
	return nil, errs.Errorf(codes.PermissionDenied, "bundle %s %s", d, problem).
		WithHint("run `trivet module build MODULE --key-file KEY` " +
			"with a key listed under modules.trust in the server and node configuration; " +
			"on Kubernetes, the keys are the chart value modules.trustedKeys")
}

// Trust is a server's policy for accepting bundles.
type Trust struct {
	// Keys are the trusted signing keys.
	Keys []ed25519.PublicKey
	// Unsigned accepts bundles without a trusted signature.
	Unsigned bool
}

// unknownSigner is recorded for an accepted signature that matches no trusted key.
const unknownSigner = "unknown"

// Signer returns the ID of the key that signed a bundle, or "" for an accepted
// unsigned bundle. It returns an [errs.Error] if the policy rejects the bundle.
func (t Trust) Signer(d Digest, signature []byte) (string, error) {
	key, err := Verify(t.Keys, d, signature)
	switch {
	case err == nil:
		return KeyID(key), nil
	case !t.Unsigned:
		return "", err
	case len(signature) == 0:
		return "", nil
	}
	return unknownSigner, nil
}

// KeyID returns the first 8 bytes of the key's SHA-256 hash in hexadecimal.
func KeyID(key ed25519.PublicKey) string {
	sum := sha256.Sum256(key)
	return hex.EncodeToString(sum[:8])
}

// PEM block types, compatible with OpenSSL.
const (
	privatePEM = "PRIVATE KEY"
	publicPEM  = "PUBLIC KEY"
)

// NewKey generates a PEM-encoded Ed25519 key pair (PKCS #8 and PKIX).
func NewKey() (private, public []byte, err error) {
	pub, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	k, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, nil, err
	}
	p, err := x509.MarshalPKIXPublicKey(pub)
	if err != nil {
		return nil, nil, err
	}
	return pem.EncodeToMemory(&pem.Block{Type: privatePEM, Bytes: k}), pem.EncodeToMemory(&pem.Block{Type: publicPEM, Bytes: p}), nil
}

// ParsePrivateKey parses a PEM-encoded Ed25519 private key.
func ParsePrivateKey(file []byte) (ed25519.PrivateKey, error) {
	return parseKey[ed25519.PrivateKey](file, privatePEM, x509.ParsePKCS8PrivateKey)
}

// ParsePublicKey parses a PEM-encoded Ed25519 public key.
func ParsePublicKey(file []byte) (ed25519.PublicKey, error) {
	return parseKey[ed25519.PublicKey](file, publicPEM, x509.ParsePKIXPublicKey)
}

// ReadKeys reads one public key from each file.
func ReadKeys(files []string) (keys []ed25519.PublicKey, err error) {
	for _, path := range files {
		raw, err := fsutil.ReadText(path, fsutil.MaxTextBytes)
		if err != nil {
			return nil, err
		}
		key, err := ParsePublicKey(raw)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		keys = append(keys, key)
	}
	return keys, nil
}

func parseKey[K any](file []byte, kind string, parse func([]byte) (any, error)) (zero K, err error) {
	block, _ := pem.Decode(file)
	if block == nil || block.Type != kind {
		return zero, badKey(fmt.Errorf("want a PEM file with a %s", kind))
	}
	parsed, err := parse(block.Bytes)
	if err != nil {
		return zero, badKey(err)
	}
	key, ok := parsed.(K)
	if !ok {
		return zero, badKey(errors.New("wrong key algorithm"))
	}
	return key, nil
}

func badKey(err error) error {
	return errs.Errorf(codes.InvalidArgument, "invalid ed25519 key: %w", err).
		WithHint("let `trivet module build MODULE --key-file NEW_FILE` create one, or use `openssl genpkey -algorithm ed25519`")
}
