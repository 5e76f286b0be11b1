package inspector

import (
	"bytes"
	"cmp"
	"compress/flate"
	"compress/gzip"
	"compress/zlib"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/andybalholm/brotli"
	"github.com/klauspost/compress/zstd"

	"trivet/client/capture"
)

const (
	// maxDecoded is the size in bytes at which decompression stops.
	maxDecoded = 4 << 20
	// maxCodings limits the nesting of compression.
	maxCodings = 3
	// maxZstdWindow is the limit for HTTP in RFC 9659.
	maxZstdWindow = 8 << 20
)

// listCodings returns the codings of a captured body in the order of application.
func listCodings(h capture.Fields) []string {
	list := strings.ToLower(h.Get("content-encoding") + "," + h.Get("transfer-encoding"))
	return slices.DeleteFunc(strings.Fields(strings.ReplaceAll(list, ",", " ")), func(c string) bool { return c == "identity" || c == "chunked" })
}

// decodeBody returns as much as it can decode. It never returns encoded bytes, in which
// credentials could not be masked.
func decodeBody(body []byte, codings []string) (_ []byte, firstErr error) {
	if len(codings) > maxCodings {
		return nil, errors.New("too many encodings")
	}
	for _, coding := range slices.Backward(codings) {
		var err error
		if body, err = decompress(body, coding); err != nil {
			firstErr = cmp.Or(firstErr, fmt.Errorf("decode %.20s: %w", coding, err))
		}
	}
	return body, firstErr
}

func decompress(data []byte, coding string) ([]byte, error) {
	if len(data) == 0 {
		return nil, nil
	}
	r, err := openDecoder(data, coding)
	if err != nil {
		return nil, err
	}
	defer r.Close()
	if data, err = io.ReadAll(io.LimitReader(r, maxDecoded+1)); len(data) > maxDecoded {
		return data[:maxDecoded], fmt.Errorf("the result exceeds %d MiB", maxDecoded>>20)
	}
	return data, err
}

func openDecoder(data []byte, coding string) (io.ReadCloser, error) {
	r := bytes.NewReader(data)
	switch coding {
	case "gzip", "x-gzip":
		return gzip.NewReader(r)
	case "deflate":
		if z, err := zlib.NewReader(r); err == nil {
			return z, nil
		}
		return flate.NewReader(bytes.NewReader(data)), nil // some servers omit the zlib header
	case "br":
		return io.NopCloser(brotli.NewReader(r)), nil
	case "zstd":
		z, err := zstd.NewReader(r, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxMemory(maxZstdWindow))
		if err != nil {
			return nil, err
		}
		return z.IOReadCloser(), nil
	}
	return nil, errors.New("unsupported encoding")
}

func isText(s string) bool {
	return utf8.ValidString(s) && !strings.ContainsFunc(s, func(r rune) bool { return r < ' ' && r != '\t' && r != '\n' && r != '\r' })
}

// trimPartialRune removes a character that truncation has split.
func trimPartialRune(s string) string {
	for i := max(0, len(s)-utf8.UTFMax+1); i < len(s); i++ {
		if !utf8.FullRuneInString(s[i:]) {
			return s[:i]
		}
	}
	return s
}
