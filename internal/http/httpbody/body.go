// Package httpbody decompresses and searches the bodies of HTTP messages.
package httpbody

import (
	"bytes"
	"cmp"
	"compress/flate"
	"compress/gzip"
	"compress/zlib"
	"errors"
	"fmt"
	"io"
	"net/url"
	"slices"
	"strings"
	"sync"

	"github.com/andybalholm/brotli"
	"github.com/klauspost/compress/zstd"
)

const (
	// MaxDecoded is the size in bytes at which decompression stops.
	MaxDecoded = 4 << 20
	// maxCodings limits the nesting of compression.
	maxCodings = 3
	// maxZstdWindow is the limit for HTTP in RFC 9659.
	maxZstdWindow = 8 << 20
)

// decoding lets searches use one core and the memory of one decoder, however many there are.
var decoding sync.Mutex

// Search reports whether the decoded body or the gRPC message of a response contains text. The head
// and the trailer are lines of "name: value". If text is not found, complete says whether all of
// body could be read. Search may wait for other calls, so traffic must not wait for it.
func Search(text string, head, body, trailer []byte) (found, complete bool) {
	if text == "" {
		return true, true
	}
	field := func(name string) (values string) {
		for line := range bytes.Lines(slices.Concat(head, trailer)) {
			if key, value, _ := bytes.Cut(line, []byte(":")); bytes.EqualFold(key, []byte(name)) {
				values += " " + string(bytes.TrimSpace(value))
			}
		}
		return strings.TrimSpace(values)
	}
	var err error
	if codings := ListCodings(field); len(codings) > 0 {
		decoding.Lock()
		defer decoding.Unlock()
		body, err = Decode(body, codings)
	}
	message, _ := url.PathUnescape(field("grpc-message"))
	// gRPC compresses each message by itself.
	isOpaque := len(body) > 0 && cmp.Or(field("grpc-encoding"), "identity") != "identity"
	return bytes.Contains(body, []byte(text)) || strings.Contains(message, text), err == nil && !isOpaque
}

// ListCodings returns the codings of a body in the order of application. field returns all values of a header.
func ListCodings(field func(name string) string) []string {
	list := strings.ToLower(field("content-encoding") + "," + field("transfer-encoding"))
	codings := strings.Fields(strings.ReplaceAll(list, ",", " "))
	return slices.DeleteFunc(codings, func(c string) bool { return c == "identity" || c == "chunked" })
}

// Decode returns as much as it can decode. It never returns encoded bytes, in which
// credentials could not be masked.
func Decode(body []byte, codings []string) (_ []byte, firstErr error) {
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
	if data, err = io.ReadAll(io.LimitReader(r, MaxDecoded+1)); len(data) > MaxDecoded {
		return data[:MaxDecoded], fmt.Errorf("the result exceeds %d MiB", MaxDecoded>>20)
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
