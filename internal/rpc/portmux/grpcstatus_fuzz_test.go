package portmux

import (
	"bytes"
	"errors"
	"io"
	"strings"
	"testing"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
)

// fakePeer supplies fixed input and records writes.
type fakePeer struct {
	*bytes.Reader
	written bytes.Buffer
}

func (t *fakePeer) Write(p []byte) (int, error) { return t.written.Write(p) }

// FuzzFirstCall checks that reads from a rejected peer are bounded and that the
// response is valid HTTP/2.
func FuzzFirstCall(f *testing.F) {
	preface := []byte(http2.ClientPreface)
	f.Add(appendFrame(appendFrame(bytes.Clone(preface), frameSettings, 0, 0, nil), frameHeaders, flagEndHeaders, 1, []byte{0x82}))
	f.Add(appendFrame(bytes.Clone(preface), frameHeaders, 0, 1<<31|7, nil))
	f.Add(append(bytes.Clone(preface), 0xff, 0xff, 0xff, 0, 0))
	f.Add(preface[:5])
	f.Fuzz(func(t *testing.T, data []byte) {
		peer := &fakePeer{Reader: bytes.NewReader(data)}
		stream, err := readFirstRequest(peer)
		if read := len(data) - peer.Len(); read > lingerBytes {
			t.Errorf("read %d bytes, want at most %d", read, lingerBytes)
		}
		if err != nil {
			return
		}
		if _, err := peer.Write(statusFrames(stream, codes.ResourceExhausted, strings.Repeat("x", 100))); err != nil {
			t.Fatal(err)
		}
		in := http2.NewFramer(io.Discard, &peer.written)
		var last http2.Frame
		for {
			next, err := in.ReadFrame()
			if errors.Is(err, io.EOF) {
				break
			}
			// A request on stream 0 is invalid, and so is the response to it.
			if err != nil && stream != 0 {
				t.Fatalf("stream %d: invalid HTTP/2 response: %v", stream, err)
			}
			if err != nil {
				return
			}
			last = next
		}
		if end, ok := last.(*http2.GoAwayFrame); !ok || end.LastStreamID != stream {
			t.Errorf("stream %d: last frame = %v, want GOAWAY", stream, last)
		}
	})
}
