package httpwatch

import (
	"testing"

	"golang.org/x/net/http2"
)

func TestMayRepeat(t *testing.T) {
	const post = "POST /pay HTTP/1.1\r\nContent-Length: 9\r\n\r\n"
	inHTTP2 := func(methods ...string) string {
		w := newFrameWriter()
		for i, method := range methods {
			w.writeFields(uint32(2*i+1), true, ":method", method, ":path", "/some/path")
		}
		return http2.ClientPreface + w.out.String()
	}
	for input, want := range map[string]bool{
		"": true, get[1:] + get[1:]: true, "\x16\x03\x01\x02\x00": true, inHTTP2(): true, inHTTP2("GET", "HEAD"): true,
		post: false, get[1:] + post: false, "DELETE /a HTTP/1.1\r\n\r\n": false, inHTTP2("GET", "POST"): false,
		"INCR visits\r\n": false, "INCR": false, get[1:] + "\x00unknown\r\n": false,
	} {
		if got := MayRepeat([]byte(input)); got != want {
			t.Errorf("MayRepeat(%q) = %t, want %t", input, got, want)
		}
	}
}
