package seal

import (
	"bufio"
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/crypto/chacha20poly1305"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/format"
)

// formatVersion is the byte that starts every ciphertext. A keyring file of a later version begins with
// the line "version N".
const formatVersion = 1

const (
	headerLen = 1 + idLen + chacha20poly1305.NonceSizeX
	// Overhead is the number of bytes that Seal adds.
	Overhead = headerLen + chacha20poly1305.Overhead
	// maxKeys allows over 20 years of monthly rotation.
	maxKeys = 256
)

// A Keyring is an ordered set of keys, of which the last is active. It is immutable
// and safe for concurrent use.
type Keyring struct {
	keys []*key
}

// New returns a keyring with one random key.
func New() (*Keyring, error) {
	return new(Keyring).With(NewSecret())
}

// With returns a copy of r with secret as the active key.
func (r *Keyring) With(secret []byte) (*Keyring, error) {
	k, err := newKey(slices.Clone(secret))
	if err != nil {
		return nil, err
	}
	keys := slices.DeleteFunc(slices.Clone(r.keys), func(o *key) bool { return o.rawID == k.rawID })
	if len(keys) >= maxKeys {
		return nil, badKeyring("limit of %d keys exceeded", maxKeys)
	}
	return &Keyring{keys: append(keys, k)}, nil
}

// Use returns a copy of r in which the existing key id is active.
func (r *Keyring) Use(id string) (*Keyring, error) {
	k := r.find(id)
	if k == nil {
		return nil, unknownKey(id)
	}
	return r.With(k.secret)
}

// Merge returns a copy of r with any missing keys from other prepended.
func (r *Keyring) Merge(other *Keyring) (*Keyring, error) {
	var missing []*key
	for _, k := range other.keys {
		if r.find(k.id()) == nil {
			missing = append(missing, k)
		}
	}
	if len(missing)+len(r.keys) > maxKeys {
		return nil, badKeyring("limit of %d keys exceeded", maxKeys)
	}
	return &Keyring{keys: append(missing, r.keys...)}, nil
}

// Active returns the ID of the key that Seal uses.
func (r *Keyring) Active() string { return r.newest().id() }

// IDs returns all key IDs, oldest first.
func (r *Keyring) IDs() []string {
	ids := make([]string, len(r.keys))
	for i, k := range r.keys {
		ids[i] = k.id()
	}
	return ids
}

// Has reports whether r contains the key id.
func (r *Keyring) Has(id string) bool { return r.find(id) != nil }

func (r *Keyring) newest() *key { return r.keys[len(r.keys)-1] }

func (r *Keyring) find(id string) *key {
	for _, k := range r.keys {
		if k.id() == id {
			return k
		}
	}
	return nil
}

// Seal encrypts plaintext with the active key and binds it to context.
func (r *Keyring) Seal(context string, plaintext []byte) []byte {
	k := r.newest()
	out := make([]byte, 0, len(plaintext)+Overhead)
	out = append(out, formatVersion)
	out = append(out, k.rawID[:]...)
	nonce := k.nonce(context, plaintext)
	out = append(out, nonce...)
	return k.aead.Seal(out, nonce, plaintext, associatedData(out[:1+idLen], context))
}

// Open decrypts data sealed with the same context. Errors never
// include the data.
func (r *Keyring) Open(context string, sealed []byte) ([]byte, error) {
	id, err := KeyID(sealed)
	if err != nil {
		return nil, err
	}
	k := r.find(id)
	if k == nil {
		return nil, unknownKey(id)
	}
	nonce := sealed[1+idLen : headerLen]
	plaintext, err := k.aead.Open(nil, nonce, sealed[headerLen:], associatedData(sealed[:1+idLen], context))
	if err != nil {
		return nil, corruptError("authentication failed for %q with key %s", context, id)
	}
	return plaintext, nil
}

// KeyID returns the ID of the key that produced sealed.
func KeyID(sealed []byte) (string, error) {
	if len(sealed) < Overhead || sealed[0] != formatVersion {
		return "", corruptError("invalid format (%d bytes)", len(sealed))
	}
	return hex.EncodeToString(sealed[1 : 1+idLen]), nil
}

// Digest returns a 32-byte keyed hash that is safe to store next to sealed data. It
// uses the oldest key, so adding a key does not change it.
func (r *Keyring) Digest(data []byte) []byte {
	h := hmac.New(sha256.New, r.keys[0].digest)
	h.Write(data)
	return h.Sum(nil)
}

// TicketKeys returns a 32-byte ticket root key for each key in r, newest first.
// They reveal nothing about the sealing keys.
func (r *Keyring) TicketKeys() [][]byte {
	out := make([][]byte, 0, len(r.keys))
	for _, k := range slices.Backward(r.keys) {
		out = append(out, k.ticket)
	}
	return out
}

// associatedData returns the AEAD additional data.
func associatedData(header []byte, context string) []byte {
	return append(slices.Clip(slices.Clone(header)), context...)
}

const fileHeader = "# trivet seal keys, newest last. Keep this file private: it decrypts the\n" +
	"# secrets in the cluster state.\n"

// Encode returns r in the keyring file format.
func (r *Keyring) Encode() []byte {
	var b bytes.Buffer
	b.WriteString(fileHeader)
	for _, k := range r.keys {
		fmt.Fprintf(&b, "%s %s\n", k.id(), base64.StdEncoding.EncodeToString(k.secret))
	}
	return b.Bytes()
}

// Decode parses the output of Encode.
func Decode(data []byte) (*Keyring, error) {
	r := new(Keyring)
	lines := bufio.NewScanner(bytes.NewReader(data))
	for number := 1; lines.Scan(); number++ {
		text := strings.TrimSpace(lines.Text())
		if text == "" || strings.HasPrefix(text, "#") {
			continue
		}
		id, encoded, _ := strings.Cut(text, " ")
		if version, err := strconv.Atoi(encoded); id == "version" && err == nil && version > formatVersion {
			return nil, format.Check("the keyring", version, formatVersion)
		}
		secret, err := base64.StdEncoding.DecodeString(strings.TrimSpace(encoded))
		if err != nil {
			return nil, badKeyring("line %d: invalid base64", number)
		}
		next, err := r.With(secret)
		if err != nil {
			return nil, badKeyring("line %d: %w", number, err)
		}
		if next.Active() != id {
			return nil, badKeyring("line %d: key does not match ID %q", number, id)
		}
		r = next
	}
	if err := lines.Err(); err != nil {
		return nil, badKeyring("%w", err)
	}
	if len(r.keys) == 0 {
		return nil, badKeyring("no keys")
	}
	return r, nil
}

func unknownKey(id string) *errs.Error {
	return errs.Errorf(codes.FailedPrecondition, "this server has no seal key %s", id).
		WithHint("all servers need the same keyring; copy the keyring file from the data directory of a server that has the key")
}

func corruptError(format string, args ...any) *errs.Error {
	return errs.Errorf(codes.DataLoss, "open sealed data: "+format, args...).
		WithHint("the data is corrupt or belongs to another record; restore the state from a snapshot")
}

func badKeyring(format string, args ...any) *errs.Error {
	return errs.Errorf(codes.FailedPrecondition, "invalid keyring: "+format, args...).
		WithHint("copy the keyring file from another server's credentials or data directory")
}
