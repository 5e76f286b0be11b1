package httproute

import (
	"bufio"
	"encoding/binary"
	"errors"
	"io"
	"strings"

	"golang.org/x/net/http2/hpack"
)

const (
	// headerTableSize is the size of the compression table that package net/http allows.
	headerTableSize = 4096
	// fieldOverhead is what a field counts beyond its text (RFC 9113, section 6.5.2).
	fieldOverhead = 32
	// maxDecoded is a little more than package net/http keeps of a head.
	maxDecoded = maxHeaderBytes + 1024
	// maxSettings is the limit of net/http's server for one frame. Its client has none.
	maxSettings = 100
)

var errBadFrame = errors.New("malformed HTTP/2 frame")

// A head describes the part of a field block that has arrived. Trailers and 1xx responses are
// heads too.
type head struct {
	stream   uint32
	complete bool
	// encoded and text count the bytes before and after decompression.
	encoded, text int
	fields        int
	// declared counts the names in Trailer fields, each of which becomes a field.
	declared int
}

// memory estimates what package net/http holds for h. It copies some of the text, and a
// declared trailer is in three maps.
func (h head) memory() int {
	return 2*max(h.text, h.encoded) + (h.fields+3*h.declared)*fieldMemory
}

// A headReader passes frames to package net/http, but first decodes each head to learn its
// size. A few hundred bytes can stand for a megabyte, and net/http keeps heads where no handler
// sees them: in its own error responses, in queues and as unread trailers.
type headReader struct {
	in *bufio.Reader
	// onHead is called for each frame of a head, and onData, unless it is nil, for each DATA
	// frame. An error from either withholds the frame and ends the connection.
	onHead func(head) error
	onData func(stream uint32, size int) error
	// onFrame, unless it is nil, is called first for each frame, and may delay it.
	onFrame func(kind byte, size int)

	decoder *hpack.Decoder
	head    head
	// cleared counts the bytes that may be read before the next frame is inspected.
	cleared int
}

func newHeadReader(src io.Reader, onHead func(head) error) *headReader {
	r := &headReader{in: bufio.NewReaderSize(src, frameHeaderSize+maxFrameSize), onHead: onHead}
	r.decoder = hpack.NewDecoder(headerTableSize, r.countField)
	r.decoder.SetMaxStringLength(maxDecoded)
	return r
}

func (r *headReader) Read(p []byte) (int, error) {
	if r.cleared == 0 {
		header, err := r.in.Peek(frameHeaderSize)
		if err != nil {
			return 0, err
		}
		size := frameLength(header)
		if err := r.inspect(header[3], header[4], frameStream(header), size); err != nil {
			return 0, err
		}
		r.cleared = frameHeaderSize + size
	}
	n, err := r.in.Read(p[:min(len(p), r.cleared)])
	r.cleared -= n
	return n, err
}

func (r *headReader) inspect(kind, flags byte, stream uint32, size int) error {
	if r.onFrame != nil {
		r.onFrame(kind, size)
	}
	if kind == frameData && r.onData != nil {
		return r.onData(stream, size)
	}
	if kind != frameHeaders && kind != frameContinuation && kind != frameSettings {
		return nil
	}
	if size > maxFrameSize {
		return errBadFrame
	}
	frame, err := r.in.Peek(frameHeaderSize + size)
	if err != nil {
		return err
	}
	payload := frame[frameHeaderSize:]
	switch kind {
	case frameSettings:
		if size > maxSettings*settingSize {
			return errBadFrame
		}
		limitFrameSize(payload)
		return nil
	case frameHeaders:
		r.head = head{stream: stream}
		r.decoder.SetEmitEnabled(true)
		if payload, err = fieldBlock(payload, flags); err != nil {
			return err
		}
	}
	return r.decode(payload, flags&flagEndHeaders != 0)
}

func (r *headReader) decode(block []byte, isLast bool) error {
	r.head.encoded += len(block)
	r.head.complete = isLast
	_, err := r.decoder.Write(block)
	if err == nil && isLast {
		err = r.decoder.Close()
	}
	if err != nil {
		return err
	}
	return r.onHead(r.head)
}

func (r *headReader) countField(f hpack.HeaderField) {
	h := &r.head
	h.text += len(f.Name) + len(f.Value)
	h.fields++
	if f.Name == "trailer" {
		h.declared += 1 + strings.Count(f.Value, ",")
	}
	if h.text+h.fields*fieldOverhead > maxDecoded {
		r.decoder.SetEmitEnabled(false)
	}
}

// fieldBlock returns the payload of a HEADERS frame without its padding and priority.
func fieldBlock(payload []byte, flags byte) ([]byte, error) {
	const prioritySize = 5
	start, end := 0, len(payload)
	if flags&flagPadded != 0 {
		if len(payload) == 0 {
			return nil, errBadFrame
		}
		start, end = 1, end-int(payload[0])
	}
	if flags&flagPriority != 0 {
		start += prioritySize
	}
	if start > end {
		return nil, errBadFrame
	}
	return payload[start:end], nil
}

// limitFrameSize lowers the frame size that a peer's settings allow. Package net/http would
// give each upload a buffer of that size, up to 512 KiB.
func limitFrameSize(settings []byte) {
	for ; len(settings) >= settingSize; settings = settings[settingSize:] {
		value := binary.BigEndian.Uint32(settings[2:])
		// An invalid value stays, so that the peer gets its error.
		if binary.BigEndian.Uint16(settings) == settingMaxFrameSize && value < 1<<24 {
			binary.BigEndian.PutUint32(settings[2:], min(value, maxFrameSize))
		}
	}
}
