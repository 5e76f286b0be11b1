package h2

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// A writer encodes one direction with the library that real peers use.
type writer struct {
	*http2.Framer
	out, block bytes.Buffer
	encoder    *hpack.Encoder
}

func newWriter() *writer {
	w := new(writer)
	w.Framer, w.encoder = http2.NewFramer(&w.out, nil), hpack.NewEncoder(&w.block)
	return w
}

func (w *writer) encode(pairs ...string) []byte {
	w.block.Reset()
	for pair := range slices.Chunk(pairs, 2) {
		_ = w.encoder.WriteField(hpack.HeaderField{Name: pair[0], Value: pair[1]})
	}
	return bytes.Clone(w.block.Bytes())
}

func sample() []byte {
	w := newWriter()
	_ = w.WriteSettings()
	block := w.encode(":path", "/a", "x", "1")
	_ = w.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block[:3], PadLength: 9, Priority: http2.PriorityParam{Weight: 7}})
	_ = w.WriteContinuation(1, true, block[3:])
	_ = w.WriteDataPadded(1, true, []byte("data"), make([]byte, 3))
	w.encoder.SetMaxDynamicTableSize(100)
	w.encoder.SetMaxDynamicTableSize(4000) // two updates in one block
	_ = w.WritePushPromise(http2.PushPromiseParam{StreamID: 1, PromiseID: 2, BlockFragment: w.encode("x", "1"), EndHeaders: true})
	_ = w.WriteRSTStream(1, http2.ErrCodeCancel)
	return w.out.Bytes()
}

// describe returns a line for each frame in input, which it scans in pieces.
func describe(input []byte, piece int) (lines []string, _ error) {
	var text strings.Builder
	s := Scanner{Keep: 1 << 10, OnData: func(_ uint32, p []byte) { text.Write(p) }}
	var d Decoder
	for p := range slices.Chunk(input, piece) {
		for len(p) > 0 {
			f, rest, err := s.Scan(p)
			if f != nil && f.HasFields() {
				_, err = d.Decode(f, func(f hpack.HeaderField) { fmt.Fprintf(&text, "%s=%s;", f.Name, f.Value) })
			}
			if err != nil {
				return lines, err
			}
			if f != nil {
				lines = append(lines, fmt.Sprintf("%v %d [%x] %s", f.Type, f.Size, f.Payload, &text))
				text.Reset()
			}
			p = rest
		}
	}
	return lines, nil
}

func TestFramesAreFoundInAnyPieces(t *testing.T) {
	want := []string{
		"SETTINGS 9 [] ", "HEADERS 42 [0000000007] :path=/a;x=1;", "DATA 17 [] data",
		"PUSH_PROMISE 19 [00000002] x=1;", "RST_STREAM 13 [00000008] ",
	}
	for piece := 1; piece <= len(sample()); piece++ {
		got, err := describe(sample(), piece)
		if diff := cmp.Diff(want, got); diff != "" || err != nil {
			t.Fatalf("in pieces of %d: error %v, frames (-want +got):\n%s", piece, err, diff)
		}
	}
}

func TestMalformedFrames(t *testing.T) {
	const openBlock = "\x00\x00\x01\x01\x00\x00\x00\x00\x01\x82"
	for name, input := range map[string]string{
		"padding beyond the frame": "\x00\x00\x01\x00\x08\x00\x00\x00\x03\x09",
		"no room for the priority": "\x00\x00\x01\x01\x24\x00\x00\x00\x03\x82",
		"short reset":              "\x00\x00\x01\x03\x00\x00\x00\x00\x03\x00",
		"stray continuation":       "\x00\x00\x00\x09\x04\x00\x00\x00\x03",
		"interrupted block":        openBlock + "\x00\x00\x00\x00\x00\x00\x00\x00\x01",
		"block of two streams":     openBlock + "\x00\x00\x00\x09\x04\x00\x00\x00\x03",
		"unknown index":            "\x00\x00\x01\x01\x04\x00\x00\x00\x03\xbe",
		"table beyond the limit":   "\x00\x00\x04\x01\x04\x00\x00\x00\x03\x3f\xff\xff\x01",
	} {
		if _, err := describe([]byte(input), len(input)); !errors.Is(err, ErrMalformed) {
			t.Errorf("%s: error = %v, want %v", name, err, ErrMalformed)
		}
	}
}

func TestUnseenBytesHideOnlyTheirFields(t *testing.T) {
	w := newWriter()
	for i, fields := range [][]string{{"a", "1", "b", "long enough"}, {"c", "3", "b", "long enough"}} {
		_ = w.WriteHeaders(http2.HeadersFrameParam{StreamID: uint32(2*i + 1), BlockFragment: w.encode(fields...), EndHeaders: true})
	}
	s, seen := Scanner{Keep: 100}, HeaderSize+7
	var d Decoder
	var got []string
	decode := func(f *Frame) {
		complete, err := d.Decode(f, func(f hpack.HeaderField) { got = append(got, f.Name+"="+f.Value) })
		got = append(got, fmt.Sprint(complete, err))
	}
	_, _, _ = s.Scan(w.out.Next(seen))
	w.out.Next(s.Remaining())
	decode(s.Skip(s.Remaining()))
	f, _, _ := s.Scan(w.out.Bytes())
	decode(f)
	if diff := cmp.Diff([]string{"a=1", "false <nil>", "c=3", "=", "true <nil>"}, got); diff != "" {
		t.Errorf("fields (-want +got):\n%s", diff)
	}
}

func TestAreFrames(t *testing.T) {
	for input, want := range map[string]bool{
		string(sample()): true, string(sample()[:HeaderSize*2+1]): true,
		"": false, "GET / HTTP/1.1\r\n": false, strings.Repeat("\x00", 90): false, string(sample()) + "not a frame": false,
	} {
		if got := AreFrames([]byte(input)); got != want {
			t.Errorf("AreFrames(%q) = %t", input, got)
		}
	}
}

// FuzzScanner checks that the result does not depend on how the input is split.
func FuzzScanner(f *testing.F) {
	f.Add(sample())
	f.Fuzz(func(t *testing.T, input []byte) {
		want, wantErr := describe(input, len(input)+1)
		got, err := describe(input, 1)
		if !slices.Equal(got, want) || !errors.Is(err, wantErr) {
			t.Errorf("byte by byte: %q, %v; at once: %q, %v", got, err, want, wantErr)
		}
	})
}
