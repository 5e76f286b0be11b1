//go:build linux

package row

import (
	"fmt"
	"strings"
	"testing"

	"trivet/internal/config"
	"trivet/internal/module/modbundle"
	"trivet/rowset"
	_ "trivet/test/kit/strict"
)

func parseColumns(t testing.TB, columns string) *modbundle.Manifest {
	t.Helper()
	m, err := config.Parse[modbundle.Manifest]("test", []byte("columns: ["+columns+"]"))
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// format prints rows without their time.
func format(t *testing.T, m *modbundle.Manifest, data []byte, rows int) (text string) {
	t.Helper()
	b := rowset.Block{Columns: m.Schema(), Len: rows, Data: data}
	if err := b.Validate(); err != nil {
		t.Fatal(err)
	}
	for values := range b.Rows() {
		var row []any
		for i, c := range b.Columns {
			row = append(row, values[i].Any(c.Type))
		}
		text += fmt.Sprint(row[1:])
	}
	return text
}

func TestAppendRow(t *testing.T) {
	t.Parallel()
	const zeros = "\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00"
	const address = "{name: af, type: u8, hidden: true}, {type: ip, family: af}"
	for _, c := range []struct{ columns, record, want string }{
		{"{type: u8}, {type: i16}, {type: u32}", "\xc8.\xfe\xff\x01\x00\x00\x80", "[200 -2 2147483649]"},
		{"{type: f64}, {type: bool}, {type: 'bytes[2]'}", zeros[:7] + "\x40\x02\x03\x04", "[2 true [3 4]]"},
		{"{type: duration, unit: ms}, {type: time}", "\x02\x00" + zeros, "[2ms <nil>]"},
		{"{type: be32}, {type: hostIP4}", "\x00\x00\x01\x02\x01\x00\x00\x7f", "[258 127.0.0.1]"},
		{"{type: u8, nullIf: -1}, {type: i8, enum: {-1: none}}, {type: i8, enum: {1: one}}", "\xff\xff\xfe", "[<nil> none -2]"},
		{"{type: 'text[4]'}, {type: 'text[4]'}, {type: u8}", "a\xff\x00bcd", "[a\xff cd <nil>]"},
		{"{type: 'args[9]'}", "a\x00b\x00\x00junk", "[a b]"},
		{"{type: 'args[17]'}", "a b\x00it's\x00$x\x00--k=v", `['a b' 'it'\''s' '$x' --k=v]`},
		{"{type: 'ipList[2]'}", strings.Repeat("\x00", 10) + "\xff\xff\x0a\x00\x00\x01" + strings.Repeat("\x00", 15) + "\x01", "[10.0.0.1 ::1]"},
		{"{name: len, type: i8}, {type: 'text[4]', length: len}", "\x02abcd", "[2 ab]"},
		{"{name: len, type: i8}, {type: 'text[4]', length: len}", "\xf2abcd", "[-14 ]"},
		{"{type: ip}", zeros[:10] + "\xff\xff\x0a\x00\x00\x07", "[10.0.0.7]"},
		{address, "\x02\x0a\x01" + zeros, "[10.1.0.0]"},
		{address, "\x0a\xfe\x80" + zeros, "[fe80::]"},
		{address, "\x01\xfe\x80" + zeros, "[<nil>]"},
	} {
		m := parseColumns(t, c.columns)
		d := NewDecoder(m, 0)
		if got := format(t, m, d.AppendRow(nil, []byte(c.record)), 1); got != c.want {
			t.Errorf("%s: got %q, want %q", c.columns, got, c.want)
		}
		for n := range len(c.record) {
			format(t, m, d.AppendRow(nil, []byte(c.record[:n])), 1)
		}
	}
}

func TestEventTime(t *testing.T) {
	t.Parallel()
	d := NewDecoder(parseColumns(t, "{name: time, type: time, unit: us}"), 0)
	d.monotonic = 5
	row := make([]rowset.Value, 1)
	if rest, _ := rowset.DecodeRow(d.AppendRow(nil, []byte{0: 2, 7: 0}), row); len(rest) > 0 || row[0].Number != 2005 {
		t.Errorf("row = %v with %d more bytes, want only the time 2005", row, len(rest))
	}
}

// TestAppendEntry uses two CPUs with values of two bytes.
func TestAppendEntry(t *testing.T) {
	t.Parallel()
	const counter = "{type: u8, aggregate: counter}"
	for _, c := range []struct {
		name, columns     string
		previous, current [4]byte
		want              string
	}{
		{"sum exceeds the type", counter, [4]byte{1}, [4]byte{201, 0, 200}, "[400]"},
		{"idle", counter, [4]byte{1}, [4]byte{1}, ""},
		{"wrapped", counter, [4]byte{250}, [4]byte{4}, "[10]"},
		{"reset", counter, [4]byte{9}, [4]byte{4}, "[4]"},
		{"idle gauge", "{type: i8, aggregate: gauge}", [4]byte{5, 0, 0xff}, [4]byte{5, 0, 0xff}, "[4]"},
		{"extremes", "{type: u8, aggregate: max}, {type: u8, aggregate: min}", [4]byte{}, [4]byte{1, 3, 2, 0}, "[2 3]"},
		{"label", counter + ", {type: 'text[1]'}", [4]byte{}, [4]byte{0, 0, 1, 'a'}, "[1 a]"},
		{"linear", "{type: 'u8[2]', histogram: linear, step: 10}", [4]byte{1}, [4]byte{2, 3, 4, 0}, "[0 9 5][10 <nil> 3]"},
		{"bucket in key", "{type: u8, key: true, histogram: log2}, " + counter, [4]byte{}, [4]byte{2}, "[8 15 2]"},
	} {
		m := parseColumns(t, c.columns)
		data, rows := NewTable(NewDecoder(m, 1), Shape{KeySize: 1, Stride: 2}).AppendEntry(nil, []byte{3}, c.current[:], c.previous[:])
		if got := format(t, m, data, rows); got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}

func BenchmarkAppendRow(b *testing.B) {
	d := NewDecoder(parseColumns(b, "{name: time, type: time}, {type: u64}, {type: u32}, {type: u32}, {type: 'text[40]'}"), 0)
	record, data := append([]byte("0123456789abcdef01234567command"), make([]byte, 33)...), []byte(nil)
	b.ReportAllocs()
	for b.Loop() {
		data = d.AppendRow(data[:0], record)
	}
}
