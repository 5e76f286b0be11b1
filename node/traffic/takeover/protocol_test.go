//go:build linux

package takeover

import (
	"strings"
	"testing"

	_ "trivet/test/kit/strict"
)

func TestClassify(t *testing.T) {
	const sampleSize = 256 // SAMPLE_SIZE of filter.bpf.c
	const (
		headers = "\x00\x00\x02\x01\x04\x00\x00\x00\x03" + "\x82\x84"
		data    = "\x00\x00\x05\x00\x01\x00\x00\x00\x03" + "\x00\x00\x00\x00\x00"
		pingAck = "\x00\x00\x08\x06\x01\x00\x00\x00\x00" + "12345678"
	)
	for name, tc := range map[string]struct {
		segment string
		want    Kind
	}{
		"gRPC call":             {headers + data, HTTP2},
		"ping":                  {pingAck, HTTP2},
		"longer than a sample":  {strings.Repeat(headers+data, 20), HTTP2},
		"message of a stream":   {data, Stream},
		"WebSocket":             {"\x81\x82maskhi", Stream},
		"compressed WebSocket":  {"\xc2\x82maskhi", Stream},
		"TLS":                   {"\x17\x03\x03\x00\x05hello", Opaque},
		"Redis":                 {"*1\r\n$4\r\nPING\r\n", Opaque},
		"gRPC-Web body":         {"\x00\x00\x00\x00\x04data", Opaque},
		"frame and other bytes": {headers + "trailing garbage", Opaque},
		"truncated frame":       {headers[:len(headers)-1], Opaque},
	} {
		if got := classify([]byte(tc.segment[:min(len(tc.segment), sampleSize)]), len(tc.segment)); got != tc.want {
			t.Errorf("%s: classify() = %d, want %d", name, got, tc.want)
		}
	}
}
