package rowset

import (
	"bytes"
	"encoding/json"
	"math"
	"net/netip"
	"time"
)

// Any returns a copy of v, a value of type t, as nil, uint64, int64, float64, bool,
// time.Time, time.Duration, string, []byte, netip.Addr or json.RawMessage.
func (v Value) Any(t Type) any {
	if !v.Valid {
		return nil
	}
	switch t {
	case Uint:
		return v.Number
	case Int:
		return int64(v.Number)
	case Float:
		return math.Float64frombits(v.Number)
	case Bool:
		return v.Number != 0
	case Time:
		return time.Unix(0, int64(v.Number))
	case Duration:
		return time.Duration(v.Number)
	case Text, Stack:
		return string(v.Bytes)
	case IP:
		addr, _ := netip.AddrFromSlice(v.Bytes)
		return addr
	case JSON:
		return json.RawMessage(bytes.Clone(v.Bytes))
	}
	return bytes.Clone(v.Bytes)
}
