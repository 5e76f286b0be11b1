package enroll

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base32"
	"encoding/hex"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
)

const (
	tokenPrefix = "trivet1"
	idBytes     = 5
	secretBytes = 16 // 128 bits
)

var base32Lower = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)

// A Token authorizes enrollment. Its text form is trivet1.<id>.<secret>.<root
// hash>.
type Token struct {
	// ID identifies the token in listings and logs.
	ID string
	// Secret is 16 random bytes.
	Secret []byte
	// RootHash is pki.RootHash of the cluster's root.
	RootHash []byte
}

// NewToken generates a token for the cluster with the given root hash.
func NewToken(rootHash []byte) Token {
	raw := make([]byte, idBytes+secretBytes)
	_, _ = rand.Read(raw) // never fails
	return Token{ID: base32Lower.EncodeToString(raw[:idBytes]), Secret: raw[idBytes:], RootHash: rootHash}
}

// String returns the text form. It includes the secret and must not be logged.
func (t Token) String() string {
	return strings.Join([]string{
		tokenPrefix, t.ID, base32Lower.EncodeToString(t.Secret), hex.EncodeToString(t.RootHash),
	}, ".")
}

// SecretHash returns the SHA-256 hash that the cluster stores in place of the
// secret.
func (t Token) SecretHash() []byte {
	sum := sha256.Sum256(t.Secret)
	return sum[:]
}

// ParseToken parses a token's text form. Errors never include the input.
func ParseToken(text string) (Token, error) {
	bad := func(problem string) error {
		return errs.Errorf(codes.InvalidArgument, "malformed token: %s", problem).
			WithHint("copy the entire token printed by `trivet admin token create`: trivet1.ID.SECRET.HASH")
	}
	parts := strings.Split(strings.TrimSpace(text), ".")
	if len(parts) != 4 || parts[0] != tokenPrefix {
		return Token{}, bad("expected four dot-separated parts starting with " + tokenPrefix)
	}
	if id, err := base32Lower.DecodeString(parts[1]); err != nil || len(id) != idBytes {
		return Token{}, bad("invalid ID")
	}
	secret, err := base32Lower.DecodeString(parts[2])
	if err != nil || len(secret) != secretBytes {
		return Token{}, bad("invalid secret")
	}
	hash, err := hex.DecodeString(parts[3])
	if err != nil || len(hash) != pki.RootHashLen {
		return Token{}, bad("invalid root hash")
	}
	return Token{ID: parts[1], Secret: secret, RootHash: hash}, nil
}
