package httpbody

import (
	"bytes"
	"compress/gzip"
	"compress/zlib"
	"io"
	"strings"
	"testing"

	"github.com/andybalholm/brotli"
	"github.com/klauspost/compress/zstd"
)

func compress(coding, text string) string {
	var b bytes.Buffer
	z, _ := zstd.NewWriter(&b)
	w := map[string]io.WriteCloser{"gzip": gzip.NewWriter(&b), "deflate": zlib.NewWriter(&b), "br": brotli.NewWriter(&b), "zstd": z}[coding]
	_, _ = io.WriteString(w, text)
	_ = w.Close()
	return b.String()
}

func TestSearch(t *testing.T) {
	t.Parallel()
	failure := strings.Repeat(`"error"s`, 99) + `{"errors":[]}`
	for name, c := range map[string]struct {
		head, body, trailer string
		found, complete     bool
	}{
		"plain":           {"", failure, "", true, true},
		"only in a field": {"X: \"errors\"\r\n", "{}", "", false, true},
		"gzip":            {"Content-Encoding: GZIP\r\n", compress("gzip", failure), "", true, true},
		"gzip without it": {"Content-Encoding: gzip\r\n", compress("gzip", "{}"), "", false, true},
		"deflate":         {"content-encoding: deflate\n", compress("deflate", failure), "", true, true},
		"two codings":     {"content-encoding: br\ncontent-encoding: zstd\n", compress("zstd", compress("br", failure)), "", true, true},
		"HEAD":            {"content-encoding: gzip\n", "", "", false, true},
		"too large":       {"content-encoding: gzip\n", compress("gzip", strings.Repeat(" ", MaxDecoded)+failure), "", false, false},
		"unknown coding":  {"content-encoding: lzma\n", "x", "", false, false},
		"gRPC message":    {"", "", "grpc-message: two %22errors%22\n", true, true},
		"compressed gRPC": {"grpc-encoding: gzip\n", "x", "", false, false},
	} {
		if found, complete := Search(`"errors"`, []byte(c.head), []byte(c.body), []byte(c.trailer)); found != c.found || complete != c.complete {
			t.Errorf("%s: found = %t, complete = %t", name, found, complete)
		}
	}
}
