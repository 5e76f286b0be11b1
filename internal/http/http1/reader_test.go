package http1

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/iotest"
)

const (
	post    = "POST / HTTP/1.1\r\nHost: a\r\n"
	chunked = post + "Transfer-Encoding: chunked\r\n\r\n"
)

var validRequests = []string{
	"GET / HTTP/1.0\r\n\r\n",
	"POST / HTTP/1.1\nContent-Length: 1\n\na",
	post + "A: b\r\n c\r\nD e: f\r\nContent-Length: 1\r\n\r\na",
	"\r\nGET /100% HTTP/1.1\r\nEmpty:\r\n\r\n",
	post + "Content-Length: 2\r\ncontent-length:\t2 \r\n\r\nab",
	post + "Transfer-Encoding: gzip, Chunked\r\n\r\n0\r\n\r\n",
	chunked + "0A ;x=\"y\"\r\n0123456789\r\n0\r\nSum: 1\r\n\r\n",
}

var ambiguousRequests = []string{
	post + "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
	post + "Content-Length: 1\r\nContent-Length: 2\r\n\r\nab",
	post + "Content-Length: 1, 1\r\n\r\na",
	post + "Content-Length: +1\r\n\r\na",
	post + "Content-Length: -0\r\n\r\n",
	post + "Content-Length:\r\n\r\n",
	post + "Content-Length: 9223372036854775808\r\n\r\n",
	post + "Content-Length : 1\r\n\r\na",
	post + "Transfer-Encoding: chunked, gzip\r\n\r\n",
	post + "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n",
	post + "Transfer-Encoding: chun\u212aed\r\n\r\n",
	post + "Transfer-Encoding: \vchunked\r\n\r\n",
	post + "A: b\r\n Content-Length: 1\r\n\r\n",
	post + "A: b\nContent-Length: 1\r\n\r\n",
	post + "A: b\rContent-Length: 1\r\n\r\n",
	"POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
	post + "Content-Length:\r\n 1\r\n\r\na",
	chunked + "1\na\r\n0\r\n\r\n",
	chunked + "1;a\rb\r\na\r\n0\r\n\r\n",
	chunked + "1\r\nab\r\n0\r\n\r\n",
	chunked + "0x1\r\na\r\n0\r\n\r\n",
	chunked + "10000000000000000\r\n\r\n",
	chunked + "0\r\nGET / HTTP/1.1\r\n\r\n",
}

// copyRequest returns the bytes of the next request.
func copyRequest(r *Reader) (string, error) {
	var req Request
	if err := r.ReadRequest(&req); err != nil {
		return "", err
	}
	var out strings.Builder
	err := r.CopyMessage(&out, req.BodyLength)
	return out.String(), err
}

func TestRequestBoundaries(t *testing.T) {
	big := strings.Repeat("x", 60000)
	all := append([]string{post + "A: " + big + "\r\nContent-Length: 120000\r\n\r\n" + big + big}, validRequests...)
	input := strings.Join(all, "")
	for _, src := range []io.Reader{iotest.DataErrReader(strings.NewReader(input)), strings.NewReader(input), iotest.OneByteReader(strings.NewReader(input))} {
		r := NewReader(src)
		for _, want := range all {
			if got, err := copyRequest(r); got != want || err != nil {
				t.Fatalf("request = %.80q, %v; want %.80q", got, err, want)
			}
		}
	}
}

func TestAmbiguousRequests(t *testing.T) {
	for _, input := range ambiguousRequests {
		got, err := copyRequest(NewReader(strings.NewReader(input)))
		if e, ok := errors.AsType[*Error](err); !ok || e.Status != 400 || got != "" {
			t.Errorf("%q: copied %q, %v; want nothing and status 400", input, got, err)
		}
	}
}

// FuzzFraming checks that a request ends at the same byte as for net/http, however the
// input is split.
func FuzzFraming(f *testing.F) {
	for _, seed := range append(validRequests, ambiguousRequests...) {
		f.Add([]byte(seed + validRequests[0]))
	}
	f.Fuzz(func(t *testing.T, input []byte) {
		_ = NewReader(bytes.NewReader(input)).ReadResponse(new(Response)) // must not panic
		got, err := copyRequest(NewReader(bytes.NewReader(input)))
		split, splitErr := copyRequest(NewReader(iotest.OneByteReader(bytes.NewReader(input))))
		if !errors.Is(err, splitErr) || !bytes.HasPrefix(input, []byte(split)) {
			t.Fatalf("byte by byte: %q, %v; at once: %q, %v", split, splitErr, got, err)
		}
		if isRequest, _ := Detect(input); err == nil && (!isRequest || got != split) {
			t.Fatalf("Detect() = %v, and copies are %q and %q", isRequest, got, split)
		}
		br := bufio.NewReader(bytes.NewReader(trimEmptyLines(input)))
		req, theirErr := http.ReadRequest(br)
		if theirErr != nil {
			return
		}
		_, theirErr = io.Copy(io.Discard, req.Body)
		rest, _ := io.ReadAll(br)
		switch _, refused := errors.AsType[*Error](err); {
		case refused:
		case theirErr == nil && (err != nil || len(got)+len(rest) != len(input)), err == nil && errors.Is(theirErr, io.ErrUnexpectedEOF):
			t.Fatalf("request = %q, %v; net/http leaves %q, %v", got, err, rest, theirErr)
		}
	})
}
