package prom

import (
	"encoding/hex"
	"math"
	"net/netip"
	"strconv"
	"unicode/utf8"

	"trivet/node/observe/sink"
	"trivet/rowset"
)

const (
	// labelEnd cannot occur in a label.
	labelEnd = "\x00"
	// maxLabelBytes fits any Kubernetes or DNS name. Longer values end in an ellipsis.
	maxLabelBytes = 253
)

// appendLabel appends a value as valid UTF-8. NULL is empty, which Prometheus treats
// as an absent label.
func appendLabel(dst []byte, t rowset.Type, v rowset.Value) []byte {
	if !v.Valid {
		return dst
	}
	limit, prefix := len(dst)+maxLabelBytes, v.Bytes[:min(len(v.Bytes), maxLabelBytes+utf8.UTFMax)]
	switch t {
	case rowset.Uint:
		return strconv.AppendUint(dst, v.Number, 10)
	case rowset.Int, rowset.Duration, rowset.Time:
		return strconv.AppendInt(dst, int64(v.Number), 10)
	case rowset.Float:
		return strconv.AppendFloat(dst, math.Float64frombits(v.Number), 'g', -1, 64)
	case rowset.Bool:
		return strconv.AppendBool(dst, v.Number != 0)
	case rowset.IP:
		addr, _ := netip.AddrFromSlice(v.Bytes)
		return addr.AppendTo(dst)
	case rowset.Bytes:
		dst = hex.AppendEncode(dst, prefix)
	default:
		dst = sink.AppendText(dst, prefix)
	}
	if len(dst) <= limit {
		return dst
	}
	// Cut between characters, because Prometheus rejects invalid UTF-8.
	for !utf8.RuneStart(dst[limit]) {
		limit--
	}
	return append(dst[:limit], "…"...)
}
