package fsm

import (
	"crypto/sha256"
	"encoding/binary"
	"math/bits"

	commandv1 "trivet/proto/trivet/command/v1"
)

// SchemaVersion identifies the canonical encoding. Digests of different versions are not comparable, so
// it stays as it is when rows gain fields: the encoding omits a field until a new command version sets it.
const SchemaVersion uint32 = 21

// sum is the sum of row hashes modulo 2^256. It is independent of insertion order,
// and a row is removed by subtraction.
type sum [4]uint64

func (s *sum) add(o sum) {
	var carry uint64
	for i := range s {
		s[i], carry = bits.Add64(s[i], o[i], carry)
	}
}

func (s *sum) sub(o sum) {
	var borrow uint64
	for i := range s {
		s[i], borrow = bits.Sub64(s[i], o[i], borrow)
	}
}

// element is the digest of one row and the size of its canonical form.
type element struct {
	sum  sum
	size int
}

// element hashes (schema, table, key, row). body appends the row.
func (e *encoder) element(tag byte, key string, body func()) element {
	e.buf = e.buf[:0]
	e.uvarint(uint64(SchemaVersion))
	e.buf = append(e.buf, tag)
	e.str(key)
	head := len(e.buf)
	body()
	hash := sha256.Sum256(e.buf)
	var s sum
	for i := range s {
		s[i] = binary.LittleEndian.Uint64(hash[8*i:])
	}
	return element{sum: s, size: len(e.buf) - head}
}

// Digest returns the digest of all tables, the meta row and the revision, in
// constant time. Replicas with the same SchemaVersion have equal digests at equal
// revisions.
func (r *Root) Digest() [32]byte { return r.digestInput().digest() }

// digestInput holds everything needed to compute a state's digest.
type digestInput struct {
	revision uint64
	meta     *commandv1.MetaRow
	sum      sum
}

func (r *Root) digestInput() digestInput { return digestInput{r.revision, r.meta, r.sum} }

func (d digestInput) digest() [32]byte {
	e := newEncoder()
	e.str("trivet fsm")
	e.uvarint(uint64(SchemaVersion))
	e.uvarint(d.revision)
	e.message(d.meta.ProtoReflect())
	for _, word := range d.sum {
		e.buf = binary.LittleEndian.AppendUint64(e.buf, word)
	}
	return sha256.Sum256(e.buf)
}
