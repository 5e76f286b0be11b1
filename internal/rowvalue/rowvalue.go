// Package rowvalue converts row values to and from protobuf. It supports uint64,
// int64, float64, bool, string, []byte, time.Time, time.Duration, netip.Addr and
// nil.
package rowvalue

import (
	"fmt"
	"net/netip"
	"strings"
	"time"

	rowv1 "trivet/proto/trivet/row/v1"
)

// Encode returns the protobuf form of v. It panics if the type is not supported.
func Encode(v any) *rowv1.Value {
	switch v := v.(type) {
	case nil:
		return new(rowv1.Value)
	case uint64:
		return &rowv1.Value{Kind: &rowv1.Value_Unsigned{Unsigned: v}}
	case int64:
		return &rowv1.Value{Kind: &rowv1.Value_Signed{Signed: v}}
	case float64:
		return &rowv1.Value{Kind: &rowv1.Value_Number{Number: v}}
	case bool:
		return &rowv1.Value{Kind: &rowv1.Value_Boolean{Boolean: v}}
	case string:
		return &rowv1.Value{Kind: &rowv1.Value_Text{Text: strings.ToValidUTF8(v, "\uFFFD")}} // queries can return invalid UTF-8
	case []byte:
		return &rowv1.Value{Kind: &rowv1.Value_Raw{Raw: v}}
	case time.Time:
		return &rowv1.Value{Kind: &rowv1.Value_Time{Time: v.UnixNano()}}
	case time.Duration:
		return &rowv1.Value{Kind: &rowv1.Value_Duration{Duration: int64(v)}}
	case netip.Addr:
		return &rowv1.Value{Kind: &rowv1.Value_Ip{Ip: v.AsSlice()}}
	}
	panic(fmt.Sprintf("rowvalue: unsupported type %T", v))
}

// Decode returns the Go value of m, or nil if its kind is unset or unknown.
func Decode(m *rowv1.Value) any {
	switch k := m.GetKind().(type) {
	case *rowv1.Value_Unsigned:
		return k.Unsigned
	case *rowv1.Value_Signed:
		return k.Signed
	case *rowv1.Value_Number:
		return k.Number
	case *rowv1.Value_Boolean:
		return k.Boolean
	case *rowv1.Value_Text:
		return k.Text
	case *rowv1.Value_Raw:
		return k.Raw
	case *rowv1.Value_Time:
		return time.Unix(0, k.Time)
	case *rowv1.Value_Duration:
		return time.Duration(k.Duration)
	case *rowv1.Value_Ip:
		a, _ := netip.AddrFromSlice(k.Ip) // a wrong length yields the invalid Addr
		return a
	}
	return nil
}

// EncodeRow returns the protobuf form of a row.
func EncodeRow(values []any) *rowv1.Row {
	out := &rowv1.Row{Values: make([]*rowv1.Value, len(values))}
	for i, v := range values {
		out.Values[i] = Encode(v)
	}
	return out
}
