//go:build linux

package rowapi

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

const (
	// Row IDs have 48 bits, which last nine years at a million rows a second.
	halfBits = 24
	halfMask = 1<<halfBits - 1
	// feistelRounds is the number of rounds of FF1 in NIST SP 800-38G.
	feistelRounds = 10
	// tokenTag begins the plaintext of a token, and no input of a round.
	tokenTag = 0xff000000
)

var errStaleToken = errs.Errorf(codes.Aborted, "the position in the table is not valid; the node may have restarted").WithHint("try again")

// An idCipher hides the row IDs of one module, whose differences count the rows of other
// namespaces. It is not safe for concurrent use.
type idCipher struct {
	block cipher.Block
	buf   [aes.BlockSize]byte
}

func (s *Service) newIDCipher(module string) idCipher {
	key := sha256.Sum256([]byte(s.secret + module))
	block, _ := aes.NewCipher(key[:]) // the size is valid
	return idCipher{block: block}
}

// encrypt permutes the IDs with a Feistel network. SQL needs them to stay distinct.
func (c *idCipher) encrypt(id uint64) uint64 {
	left, right := id>>halfBits&halfMask, id&halfMask
	for round := range feistelRounds {
		left, right = right, left^c.scramble(round, right)
	}
	return left<<halfBits | right
}

func (c *idCipher) decrypt(id uint64) uint64 {
	left, right := id>>halfBits&halfMask, id&halfMask
	for round := feistelRounds - 1; round >= 0; round-- {
		left, right = right^c.scramble(round, left), left
	}
	return left<<halfBits | right
}

func (c *idCipher) scramble(round int, half uint64) uint64 {
	binary.BigEndian.PutUint64(c.buf[:], uint64(round))
	binary.BigEndian.PutUint64(c.buf[8:], half)
	c.block.Encrypt(c.buf[:], c.buf[:])
	return binary.BigEndian.Uint64(c.buf[:]) & halfMask
}

// sealEnd returns a token for the end of a table. Two tokens do not show whether it has grown.
func (c *idCipher) sealEnd(end uint64) []byte {
	token := make([]byte, aes.BlockSize)
	binary.BigEndian.PutUint32(token, tokenTag)
	_, _ = rand.Read(token[4:8]) // never fails
	binary.BigEndian.PutUint64(token[8:], end)
	c.block.Encrypt(token, token)
	return token
}

// openEnd is the inverse of sealEnd.
func (c *idCipher) openEnd(token []byte) (end uint64, _ error) {
	if len(token) == aes.BlockSize {
		c.block.Decrypt(c.buf[:], token)
	}
	if len(token) != aes.BlockSize || binary.BigEndian.Uint32(c.buf[:]) != tokenTag {
		return 0, errStaleToken
	}
	return binary.BigEndian.Uint64(c.buf[8:]), nil
}
