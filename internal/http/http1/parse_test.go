package http1

import (
	"strconv"
	"testing"
)

func TestParseDecimal(t *testing.T) {
	for _, text := range []string{
		"", "0", "007", "+1", "-1", "1 ", "1_0", "1/", "1:", "0x1", "000000000000000000000001",
		"9223372036854775807", "9223372036854775808", "9223372036854775810", "18446744073709551617",
	} {
		want, err := strconv.ParseUint(text, 10, 63)
		if got, ok := parseDecimal([]byte(text)); ok != (err == nil) || (ok && got != int64(want)) {
			t.Errorf("parseDecimal(%q) = %d, %t; strconv returns %d, %v", text, got, ok, want, err)
		}
	}
}

func TestStatusLine(t *testing.T) {
	for line, want := range map[string]int{
		"HTTP/1.1 200 OK": 200, "HTTP/1.0 404": 404, "HTTP/1.1  503 \t": 503,
		"HTTP/1.1": 0, "HTTP/1.1 ": 0, "HTTP/1.1\t200": 0, "HTTP/1.11 200": 0, "HTTP/2.0 200": 0,
		"HTTP/1.1 20": 0, "HTTP/1.1 20 OK": 0, "HTTP/1.1 2000": 0, "HTTP/1.1 200\tOK": 0, "HTTP/1.1 099": 0,
	} {
		var r Response
		if _, err := r.parseLine([]byte(line)); r.Status != want || (err != nil) != (want == 0) {
			t.Errorf("%q has the status %d and the error %v, want %d", line, r.Status, err, want)
		}
	}
}
