package postgres

import (
	"encoding/binary"
	"math"

	"github.com/google/uuid"

	"trivet/node/observe/sink"
	"trivet/rowset"
)

// This file writes the binary format of COPY directly, because pgx's encoders take
// interface values and allocate for each. The formats are those of the types' receive
// functions in PostgreSQL's src/backend/utils/adt.
const (
	copyHeader  = "PGCOPY\n\xff\r\n\x00" + "\x00\x00\x00\x00" + "\x00\x00\x00\x00"
	copyTrailer = "\xff\xff"
	// epochMicros is PostgreSQL's epoch, the start of 2000, in Unix microseconds.
	epochMicros            = 946_684_800_000_000
	familyIPv4, familyIPv6 = 2, 3
	jsonbVersion           = 1
	numericBase            = 10_000
)

var be = binary.BigEndian

// appendRows appends a tuple for each row. first is the ID of the first row.
func appendRows(dst []byte, node string, store uuid.UUID, first uint64, b rowset.Block) []byte {
	id, fields := first, len(b.Columns)+len(trailingColumns)
	for _, c := range b.Columns {
		if c.Type == rowset.Duration {
			fields++
		}
	}
	for row := range b.Rows() {
		dst = be.AppendUint16(dst, uint16(fields))
		for i := range row {
			dst = be.AppendUint32(dst, math.MaxUint32) // the length of NULL
			start := len(dst)
			if row[i].Valid {
				dst = appendValue(dst, b.Columns[i].Type, &row[i])
				be.PutUint32(dst[start-4:], uint32(len(dst)-start))
			}
			if b.Columns[i].Type == rowset.Duration {
				dst = appendNanos(dst, row[i])
			}
		}
		dst = append(be.AppendUint32(dst, uint32(len(node))), node...)
		dst = appendNanos(dst, row[0])
		dst = append(be.AppendUint32(dst, 16), store[:]...)
		dst = be.AppendUint64(be.AppendUint32(dst, 8), id)
		id++
	}
	return dst
}

// appendNanos appends the field for the part of a time or a duration below a microsecond.
func appendNanos(dst []byte, v rowset.Value) []byte {
	if !v.Valid {
		return be.AppendUint32(dst, math.MaxUint32)
	}
	return be.AppendUint16(be.AppendUint32(dst, 2), uint16(int64(v.Number)%1000))
}

func appendValue(dst []byte, t rowset.Type, v *rowset.Value) []byte {
	switch t {
	case rowset.Uint:
		return appendNumeric(dst, v.Number)
	case rowset.Int, rowset.Float:
		return be.AppendUint64(dst, v.Number)
	case rowset.Bool:
		return append(dst, byte(min(v.Number, 1)))
	case rowset.Time:
		return be.AppendUint64(dst, uint64(int64(v.Number)/1000-epochMicros))
	case rowset.Duration:
		return be.AppendUint64(be.AppendUint64(dst, uint64(int64(v.Number)/1000)), 0) // no days or months
	case rowset.Text, rowset.Stack:
		return sink.AppendText(dst, v.Bytes)
	case rowset.IP:
		family, size := byte(familyIPv6), byte(len(v.Bytes))
		if size == 4 {
			family = familyIPv4
		}
		return append(append(dst, family, 8*size, 0, size), v.Bytes...)
	case rowset.JSON:
		return appendJSON(append(dst, jsonbVersion), v.Bytes)
	}
	return append(dst, v.Bytes...)
}

func appendNumeric(dst []byte, n uint64) []byte {
	var digits [5]uint16 // least significant first
	count := 0
	for ; n > 0; n /= numericBase {
		digits[count] = uint16(n % numericBase)
		count++
	}
	// The header is the digit count, the weight of the first digit, the sign and the scale.
	dst = append(dst, 0, byte(count), 0, byte(max(count-1, 0)), 0, 0, 0, 0)
	for ; count > 0; count-- {
		dst = be.AppendUint16(dst, digits[count-1])
	}
	return dst
}
