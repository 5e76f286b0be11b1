//go:build linux

package row

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"trivet/internal/module/modbundle"
	"trivet/rowset"
)

func TestAppendTricorder(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ types, output, want, wantErr string }{
		{types: "json[99]", output: "{\n\t\"n\":\t18446744073709551615\n}\x00junk", want: `{"n":18446744073709551615}`},
		{types: "text[99]", output: `{"a": 1}`, want: `{"a": 1}`},
		{types: "bytes[9]", output: "\x00\x01", want: "\x00\x01"},
		{types: "text[99]", output: "\x00"},
		{types: "i64", output: "-7\n", want: "-7"},
		{types: "i64", output: `{"a": 1e+15}`, want: "1000000000000000"},
		{types: "i64 text[9] bool json[9] i64", output: `{"b":"x\ty","a":9007199254740993,"c":true,"d":"s"}`, want: "9007199254740993|x\ty|1|\"s\"|NULL"},
		{types: "time", output: "1970-01-02", want: "86400000000000"},
		{types: "time", output: "9999-01-02", wantErr: "not a valid time"},
		{types: "i64", output: "1.5", wantErr: "not a valid int"},
		{types: "i64", output: "9223372036854775808", wantErr: "not a valid int"},
		{types: "json[99]", output: "{", wantErr: "invalid JSON"},
		{types: "text[2]", output: "abc", wantErr: "exceed the limit"},
		{types: "i64 i64", output: "1,2", wantErr: "want a JSON object"},
		{types: "i64 i64", output: `{"z":1}`, wantErr: "no member"},
	} {
		var columns []modbundle.Column
		for i, name := range strings.Fields(c.types) {
			columns = append(columns, modbundle.Column{Name: string(rune('a' + i)), Type: modbundle.Type(name)})
		}
		data, err := AppendTricorder(nil, columns, time.Unix(1, 0), []byte(c.output))
		if (err == nil) != (c.wantErr == "") || !strings.Contains(fmt.Sprint(err), c.wantErr) {
			t.Errorf("%s from %q: error = %v, want %q", c.types, c.output, err, c.wantErr)
		}
		values := make([]rowset.Value, 1+len(columns))
		rowset.DecodeRow(data, values)
		var got []string
		for _, v := range values[1:] {
			switch {
			case len(data) == 0:
			case !v.Valid:
				got = append(got, "NULL")
			case v.Bytes != nil:
				got = append(got, string(v.Bytes))
			default:
				got = append(got, fmt.Sprint(int64(v.Number)))
			}
		}
		if strings.Join(got, "|") != c.want {
			t.Errorf("%s from %q = %q, want %q", c.types, c.output, got, c.want)
		}
	}
}
