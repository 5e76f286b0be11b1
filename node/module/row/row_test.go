package row

import (
	"bytes"
	"net/netip"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/internal/modbundle"
)

func TestValues(t *testing.T) {
	t.Parallel()
	m := &modbundle.Manifest{}
	for _, c := range []modbundle.Type{"u8", "i16", "text[5]", "u32", "i8", "i64", "bool", "ip", "ip", "duration", "time", "bytes[2]", "f64"} {
		m.Columns = append(m.Columns, modbundle.Column{Type: c})
	}
	l := NewLayout(m)
	row := bytes.Join([][]byte{
		{200, 0},
		{0xfe, 0xff},
		{'a', 0xff, 0, 'b', 'c', 0, 0, 0},
		{1, 0, 0, 0x80},
		{0x80, 0, 0, 0, 0, 0, 0, 0}, // u8, i16, text, u32, i8
		bytes.Repeat([]byte{0xff}, 8),
		{1},
		{10: 0xff, 0xff, 10, 0, 0, 7},
		{0xfe, 0x80, 15: 1},
		make([]byte, 7),
		{0, 0xca, 0x9a, 0x3b, 0, 0, 0, 0},
		{1, 0, 0, 0, 0, 0, 0, 0},
		{3, 4, 0, 0, 0, 0, 0, 0},
		{7: 0x40},
	}, nil)
	if len(row) != l.Size {
		t.Fatalf("Size = %d, want %d", l.Size, len(row))
	}
	start := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	want := []any{
		uint64(200), int64(-2), "a\uFFFD", uint64(0x80000001), int64(-128), int64(-1), true,
		netip.MustParseAddr("10.0.0.7"), netip.MustParseAddr("fe80::1"), time.Second, start.Add(1),
		[]byte{3, 4},
		2.0,
	}
	got := l.Values(row, Clock{start})
	clear(row) // the values must not alias the row
	if diff := cmp.Diff(want, got, cmp.Comparer(func(a, b netip.Addr) bool { return a == b })); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}
