package rowprint

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"math"
	"net/netip"
	"strconv"
	"time"
	"unicode/utf8"

	"trivet/internal/output/render"
	"trivet/rowset"
)

// An encoder formats values either as table cells or as JSON.
type encoder struct {
	// timeOfDay selects local times without a date instead of RFC 3339 in UTC.
	timeOfDay bool
	// secondText caches the text of the Unix time second.
	second     int64
	secondText []byte
	compacted  bytes.Buffer
}

// FormatCell returns v as a table shows it: numbers are exact, control characters are
// escaped and NULL is "-".
func FormatCell(t rowset.Type, v rowset.Value) string {
	return string(new(encoder).appendCell(nil, t, &v))
}

func (e *encoder) appendCell(dst []byte, t rowset.Type, v *rowset.Value) []byte {
	if !v.Valid {
		return append(dst, '-')
	}
	switch t {
	case rowset.Uint:
		return strconv.AppendUint(dst, v.Number, 10)
	case rowset.Int:
		return strconv.AppendInt(dst, int64(v.Number), 10)
	case rowset.Float:
		return appendFloat(dst, math.Float64frombits(v.Number))
	case rowset.Bool:
		return strconv.AppendBool(dst, v.Number != 0)
	case rowset.Time:
		return e.appendTime(dst, time.Unix(0, int64(v.Number)))
	case rowset.Duration:
		return append(dst, time.Duration(v.Number).String()...)
	case rowset.IP:
		addr, _ := netip.AddrFromSlice(v.Bytes)
		return addr.AppendTo(dst)
	}
	switch {
	case len(v.Bytes) == 0:
		return append(dst, `""`...)
	case t == rowset.Bytes:
		return hex.AppendEncode(dst, v.Bytes)
	case string(v.Bytes) == "-" || string(v.Bytes) == `""`:
		dst = append(dst, '\\') // neither NULL nor empty
	}
	return render.AppendText(dst, v.Bytes)
}

func (e *encoder) appendJSON(dst []byte, t rowset.Type, v *rowset.Value) []byte {
	if !v.Valid {
		return append(dst, "null"...)
	}
	switch t {
	case rowset.Uint, rowset.Int, rowset.Bool:
		return e.appendCell(dst, t, v)
	case rowset.Duration:
		return strconv.AppendInt(dst, int64(v.Number), 10)
	case rowset.Float:
		if f := math.Float64frombits(v.Number); !math.IsNaN(f) && !math.IsInf(f, 0) {
			return appendFloat(dst, f)
		}
		fallthrough // JSON has no number for NaN or infinity
	case rowset.Time, rowset.IP:
		return append(e.appendCell(append(dst, '"'), t, v), '"')
	case rowset.Bytes:
		return append(hex.AppendEncode(append(dst, '"'), v.Bytes), '"')
	case rowset.JSON:
		// The document comes from a module. If it is invalid, it becomes a string.
		e.compacted.Reset()
		if utf8.Valid(v.Bytes) && json.Compact(&e.compacted, v.Bytes) == nil {
			return render.AppendJSON(dst, e.compacted.Bytes())
		}
	}
	return render.AppendJSONString(dst, v.Bytes)
}

// appendFloat uses an exponent for the same magnitudes as encoding/json.
func appendFloat(dst []byte, f float64) []byte {
	if abs := math.Abs(f); abs != 0 && (abs < 1e-6 || abs >= 1e21) {
		return strconv.AppendFloat(dst, f, 'e', -1, 64)
	}
	return strconv.AppendFloat(dst, f, 'f', -1, 64)
}

func (e *encoder) appendTime(dst []byte, t time.Time) []byte {
	if t.Unix() != e.second || e.secondText == nil {
		e.second = t.Unix()
		if e.timeOfDay {
			e.secondText = t.AppendFormat(e.secondText[:0], time.TimeOnly)
		} else {
			e.secondText = t.UTC().AppendFormat(e.secondText[:0], "2006-01-02T15:04:05")
		}
	}
	// The added digit keeps leading zeros, and the decimal point replaces it.
	dst = strconv.AppendUint(append(dst, e.secondText...), 1e9+uint64(t.Nanosecond()), 10)
	dst[len(dst)-10] = '.'
	if e.timeOfDay {
		return dst
	}
	return append(dst, 'Z')
}
