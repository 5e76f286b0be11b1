//go:build linux

package takeover

import (
	"strings"
	"testing"

	"golang.org/x/net/http2"

	"trivet/internal/http/h2"
	"trivet/node/traffic/sniff"
)

func makeFrame(kind http2.FrameType, flags http2.Flags, stream uint32, payload string) string {
	return string(h2.Header{Length: len(payload), Type: kind, Flags: flags, Stream: stream}.Append(nil)) + payload
}

func TestFrameBoundaryNeedsProof(t *testing.T) {
	request := makeFrame(http2.FrameHeaders, http2.FlagHeadersEndHeaders, 7, "\x82\x86\x84")
	response := makeFrame(http2.FrameHeaders, http2.FlagHeadersEndHeaders, 7, "\x88")
	data, nested := makeFrame(http2.FrameData, 0, 7, strings.Repeat("x", 100)), makeFrame(http2.FrameData, 0, 1, response+"more")
	// A segment is from the caller if it starts with >, and is a gap if it starts with ?.
	for name, tc := range map[string]struct {
		segments []string
		want     bool
	}{
		"exchange":                  {[]string{">" + request, response}, true},
		"whole frame in pieces":     {[]string{">" + request, response + data[:5], data[5:50], data[50:]}, true},
		"joined inside a frame":     {[]string{data[50:], ">" + request, response}, true},
		"gap inside a frame":        {[]string{">" + request, response + data[:50], "?" + data[50:]}, true},
		"no request":                {[]string{response, data}, false},
		"no response":               {[]string{">" + request, data}, false},
		"inside a header":           {[]string{">" + request, response + data[:5]}, false},
		"inside a frame":            {[]string{">" + request, response + data[:50]}, false},
		"inside a header block":     {[]string{">" + request, makeFrame(http2.FrameHeaders, 0, 7, "\x88")}, false},
		"gap across frames":         {[]string{">" + request, response, "?" + data}, false},
		"after the server's GOAWAY": {[]string{">" + request, response + goAwayFrame}, false},
		"echo of a body":            {[]string{">" + request, request}, false},
		"bodies of HTTP/1":          {[]string{">" + request, "HTTP/1.1 200 OK\r\n\r\n", response}, false},
		"frames within a frame":     {[]string{">" + request, nested[:h2.HeaderSize], response}, false},
	} {
		var r frameReader
		for _, s := range tc.segments {
			switch s[0] {
			case '>':
				r.read(sniff.Segment{Direction: sniff.Input, Data: []byte(s[1:])})
			case '?':
				r.skip(sniff.Output, len(s)-1)
			default:
				r.read(sniff.Segment{Direction: sniff.Output, Data: []byte(s)})
			}
		}
		if got := r.isAtBoundary(); got != tc.want {
			t.Errorf("%s: isAtBoundary() = %t, want %t", name, got, tc.want)
		}
	}
}
