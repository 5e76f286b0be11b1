// Package blocktest builds the columns and blocks of [rowset] for tests. Unlike rowtest, it
// imports neither a node nor the client, so tests that use it link quickly.
package blocktest

import (
	"math"
	"net/netip"
	"strings"
	"time"

	"trivet/rowset"
)

// ParseColumns parses a list such as "pid:uint command:text".
func ParseColumns(schema string) (columns rowset.Columns) {
	for field := range strings.FieldsSeq(schema) {
		name, t, _ := strings.Cut(field, ":")
		columns = append(columns, rowset.Column{Name: name, Type: rowset.Type(t)})
	}
	return columns
}

// NewBlock returns a block of one row. Values are nil, int, uint64, float64,
// time.Time, netip.Addr, string or []byte.
func NewBlock(columns rowset.Columns, values ...any) rowset.Block {
	b := rowset.Block{Columns: columns, Len: 1}
	for _, v := range values {
		switch v := v.(type) {
		case nil:
			b.Data = rowset.AppendNull(b.Data)
		case int:
			b.Data = rowset.AppendNumber(b.Data, uint64(v))
		case uint64:
			b.Data = rowset.AppendNumber(b.Data, v)
		case float64:
			b.Data = rowset.AppendNumber(b.Data, math.Float64bits(v))
		case time.Time:
			b.Data = rowset.AppendNumber(b.Data, uint64(v.UnixNano()))
		case netip.Addr:
			b.Data = rowset.AppendBytes(b.Data, v.AsSlice())
		case string:
			b.Data = rowset.AppendBytes(b.Data, v)
		default:
			b.Data = rowset.AppendBytes(b.Data, v.([]byte))
		}
	}
	return b
}
