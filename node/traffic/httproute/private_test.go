package httproute

import (
	"testing"

	"golang.org/x/net/http2"
)

func TestMakePrivate(t *testing.T) {
	const start, other = "HTTP/1.1 200 OK\r\n", "etag:\"a\"\r\nContent-Length: 0\r\n"
	for fields, want := range map[string]string{
		"":                                       "private",
		"Cache-Control: public, max-age=600\r\n": "private, max-age=600",
		"cache-control:S-MaxAge=9,PUBLIC\nCACHE-CONTROL: immutable\r\n":             "private, immutable",
		"Cache-Control: private=\"a, b\", no-cache=\"c, public\"\r\n":               `private, no-cache="c, public"`,
		"Cache-Control: no-store\r\n":                                               "private, no-store",
		"Surrogate-Control: max-age=9\r\nX-Accel-Expires: 9\r\nEdge-Control: a\r\n": "private",
		"CDN-Cache-Control: max-age=9\r\nCloudflare-CDN-Cache-Control: public\r\n":  "private",
	} {
		head, wantHead := start+fields+other+"\r\n", start+other+"Cache-Control: "+want+"\r\n\r\n"
		if got := string(makeHeadPrivate([]byte(head))); got != wantHead {
			t.Errorf("makeHeadPrivate(%q) = %q, want %q", head, got, wantHead)
		}
	}
}

func TestPrivateHTTP2Response(t *testing.T) {
	c := startStream(t)
	c.client.sendHeaders(3, true, request("x-dev", "1", "x-private", "1")...)
	dev := c.accept(c.dev, http2Preface).startFrames("")
	dev.await(http2.FrameHeaders)
	dev.sendHeaders(3, true, ":status", "200", "cache-control", "public, max-age=9", "etag", "a", "cdn-cache-control", "public")
	c.client.expectFields(3, ":status", "200", "etag", "a", "cache-control", "private, max-age=9")
}
