package modbundle

import (
	"encoding/hex"
	"fmt"
	"strings"
	"testing"
)

func TestEncodeGuestParams(t *testing.T) {
	for _, c := range []struct {
		typ        Type
		text, want string
	}{
		{"i16", "-2", "feff"},
		{"i8", "128", "from -128 to 127"},
		{"be16", "443", "01bb"},
		{"u16[3]", "1, 2", "010002000000"},
		{"u16[1]", "1,2", "at most 1 elements"},
		{"f32", "1.5", "0000c03f"},
		{"bool", "true", "01"},
		{"bool", "maybe", "true or false"},
		{"duration", "-1s", "such as 250ms"},
		{"ip", "10.0.0.1", "ffff0a000001"},
		{"text[3]", "ab", "616200"},
		{"text[3]", "abc", "size in the guest"},
		{"text[65536]", "", "within 65536 bytes"},
		{"time", "1", "cannot be set"},
	} {
		m := Manifest{GuestParams: []GuestParam{{Name: "unset", Type: "u8"}, {Name: "p", Type: c.typ}}, Params: map[string]Literal{"p": Literal(c.text)}}
		out, err := m.EncodeGuestParams()
		if !strings.HasSuffix(hex.EncodeToString(out), c.want) && !strings.HasSuffix(fmt.Sprint(err), c.want) {
			t.Errorf("%s %q = %x, %v; want %s", c.typ, c.text, out, err, c.want)
		}
	}
}
