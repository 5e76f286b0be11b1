package rowset

import (
	"bytes"
	"math"
	"net/netip"
	"reflect"
	"strings"
	"testing"
)

func sampleBlock() Block {
	data := AppendNumber(nil, math.MaxUint64)
	data = AppendBytes(data, "a\xff")
	data = AppendBytes(data, []byte{10, 0, 0, 1})
	data = AppendNull(AppendBytes(AppendNumber(data, 0), ""))
	return Block{Columns: Columns{{Name: "n", Type: Uint}, {Name: "s", Type: Text}, {Name: "a", Type: IP}}, Len: 2, Data: data}
}

func TestRoundTrip(t *testing.T) {
	b := sampleBlock()
	if err := b.Validate(); err != nil {
		t.Fatal(err)
	}
	var got []any
	for row := range b.Rows() {
		for i, v := range row {
			got = append(got, v.Any(b.Columns[i].Type))
		}
	}
	want := []any{uint64(math.MaxUint64), "a\xff", netip.MustParseAddr("10.0.0.1"), uint64(0), "", nil}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("values = %#v, want %#v", got, want)
	}
}

func TestValidateRejectsMalformedBlocks(t *testing.T) {
	for name, damage := range map[string]func(*Block){
		"more values than columns": func(b *Block) { b.Data = AppendNull(b.Data) },
		"missing row":              func(b *Block) { b.Len++ },
		"negative count":           func(b *Block) { b.Len, b.Data = -1, nil },
		"cut number":               func(b *Block) { b.Data = b.Data[:4] },
		"number as text":           func(b *Block) { b.Columns[0].Type = Text },
		"short address":            func(b *Block) { b.Columns[1].Type = IP },
	} {
		b := sampleBlock()
		damage(&b)
		if b.Validate() == nil {
			t.Errorf("%s: Validate succeeded", name)
		}
	}
}

// FuzzSkip compares Validate and Select, which skip values, with DecodeRow.
func FuzzSkip(f *testing.F) {
	long := AppendNull(AppendBytes(AppendNumber(nil, 1<<20), strings.Repeat("x", 200)))
	for selected := range uint8(8) {
		f.Add(sampleBlock().Data, selected)
		f.Add(append(long, long...), selected)
	}
	f.Add([]byte("\x00\x00\x00\x00\x80\x00\x00"), uint8(0))                                 // a NULL of two bytes
	f.Add([]byte("\x00\x00\x00\x00\xff\xff\xff\xff\xff\xff\xff\xff\xff\x7f\x00"), uint8(0)) // a length that overflows
	f.Fuzz(func(t *testing.T, data []byte, selected uint8) {
		b := sampleBlock()
		b.Data = data
		var want [][]Value
		var encoded [][]byte
		valid := true
		for row, raw := range b.Rows() {
			number, text, ip := row[0], row[1], row[2]
			valid = valid && number.Bytes == nil && text.Valid == (text.Bytes != nil) && (!ip.Valid || len(ip.Bytes) == 4 || len(ip.Bytes) == 16)
			want, encoded = append(want, []Value{number, text, ip}), append(encoded, raw)
		}
		valid = valid && len(want) == b.Len && bytes.Equal(bytes.Join(encoded, nil), data)
		if err := b.Validate(); (err == nil) != valid {
			t.Fatalf("Validate = %v, but the block's validity is %t", err, valid)
		}
		if !valid {
			return
		}
		positions := []int{-1}
		for i := range b.Columns {
			if selected>>i&1 != 0 {
				positions = append(positions, i)
			} else {
				want[0][i], want[1][i] = Value{}, Value{}
			}
		}
		n := 0
		for row, raw := range b.Select(positions...) {
			if !reflect.DeepEqual(row, want[n]) || !bytes.Equal(raw, encoded[n]) {
				t.Errorf("row %d = %v from %q, want %v from %q", n, row, raw, want[n], encoded[n])
			}
			n++
		}
		if n != b.Len {
			t.Errorf("Select yielded %d rows, want %d", n, b.Len)
		}
	})
}
