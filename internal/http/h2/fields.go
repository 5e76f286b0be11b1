package h2

import (
	"bytes"
	"encoding/binary"
	"errors"

	"golang.org/x/net/http2/hpack"
)

// FieldOverhead is the bytes that HTTP/2 counts for a field besides its name and value (RFC 7541, section 4.1).
const FieldOverhead = 32

// placeholders is a header block that fills a table with nameless entries.
//
// Indexes count from the newest entry. So a table that starts with these resolves an index to
// the right field if that was added since, and to a placeholder otherwise. No real entry is
// smaller, so none is evicted too early.
var placeholders = bytes.Repeat([]byte{0x40, 0, 0}, DefaultTableSize/FieldOverhead)

// staticField is a header block that leaves the table as it is.
var staticField = []byte{0x82}

// A Decoder decodes the header blocks of one direction, which it must get in order.
type Decoder struct {
	// MaxTable limits the sender's table, in bytes. The table of [DefaultTableSize] is always allowed.
	MaxTable int

	table *hpack.Decoder // nil until needed
	// missed is set once a block has not been decoded in full.
	missed bool
	// tableSize is the largest size that table has been allowed. Its array never shrinks.
	tableSize int
}

// Miss says that blocks were not seen. A field that refers to one of them has no name from then on.
func (d *Decoder) Miss() { d.table, d.tableSize, d.missed = nil, 0, true }

// Buffered estimates the bytes of memory that d holds. Small entries take four times what they count.
func (d *Decoder) Buffered() int { return 4 * d.tableSize }

// Decode calls emit for the fields of f, and reports whether it has found all. It can lack some
// only if f is truncated, or after Miss.
func (d *Decoder) Decode(f *Frame, emit func(hpack.HeaderField)) (complete bool, _ error) {
	if d.table == nil {
		d.table, d.tableSize = hpack.NewDecoder(DefaultTableSize, func(hpack.HeaderField) {}), DefaultTableSize
		if d.missed {
			_, _ = d.table.DecodeFull(placeholders) // they are valid
		}
	}
	d.table.SetEmitFunc(emit)
	block, err := d.resize(f.Block)
	if err == nil {
		_, err = d.table.Write(block)
	}
	switch {
	// After a miss, the sender's table may be larger than the placeholders.
	case err == nil && f.Truncated, d.missed && isInvalidIndex(err):
		d.Miss()
		return false, nil
	case err != nil, d.table.Close() != nil:
		return false, ErrMalformed
	case cap(f.Block) > keptBufferBytes:
		_, _ = d.table.DecodeFull(staticField) // package hpack keeps its latest input in memory
	}
	return true, nil
}

// resize applies the updates of the table's size that start block, and returns the rest (RFC 7541, sections 5.1
// and 6.3). A block may have two, but package hpack accepts only one.
func (d *Decoder) resize(block []byte) (rest []byte, _ error) {
	const update, prefix = 0x20, 0x1f
	for len(block) > 0 && block[0]&^prefix == update {
		size, n := uint64(0), 0
		if block[0]&prefix == prefix {
			size, n = binary.Uvarint(block[1:])
			if n <= 0 {
				return block, nil // package hpack tells a cut number from a bad one
			}
		}
		if size+prefix > uint64(max(d.MaxTable, DefaultTableSize)) || size > MaxStream {
			return nil, ErrMalformed
		}
		size += uint64(block[0] & prefix)
		d.table.SetMaxDynamicTableSize(uint32(size))
		d.tableSize, block = max(d.tableSize, int(size)), block[1+n:]
	}
	return block, nil
}

func isInvalidIndex(err error) bool {
	failure, _ := errors.AsType[hpack.DecodingError](err)
	_, ok := errors.AsType[hpack.InvalidIndexError](failure.Err)
	return ok
}

// EncodeFields returns prefix followed by a header block. The block empties the receiver's table and adds
// nothing to it, so blocks can be sent in any order, whatever the receiver's settings.
func EncodeFields(prefix []byte, fields []hpack.HeaderField) []byte {
	const usualSize = 256
	block := bytes.NewBuffer(append(make([]byte, 0, usualSize), prefix...))
	encoder := hpack.NewEncoder(block)
	encoder.SetMaxDynamicTableSize(0)
	for _, field := range fields {
		_ = encoder.WriteField(field) // a Buffer takes everything
	}
	return block.Bytes()
}
