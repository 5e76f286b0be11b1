//go:build linux

// Package eventfile stores the input of a module's guest, so that the guest can run again
// without the kernel.
//
// A file is a gzip stream, whose checksum reveals damage. It holds the line "trivet events 1",
// a [Header] as a line of JSON, and the calls. A call is its time (8 bytes), whether it is a
// tick (1 byte), the size of its event (4 bytes) and the event. Numbers are little-endian.
package eventfile

import (
	"bufio"
	"cmp"
	"compress/gzip"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/format"
	"trivet/internal/module/modbundle"
)

const (
	// The first line is magic and the version.
	magic, version = "trivet events ", 1
	// maxHeader limits the header's line, in bytes.
	maxHeader = 1 << 20

	saveHint = "save the events with `sudo trivet module run MODULE --save-events FILE`"
)

// A Header says where the events come from.
type Header struct {
	Module string `json:"module"`
	Layout Layout `json:"layout"`
	// MonotonicOrigin and BootOrigin are when the kernel's clocks were 0, in Unix nanoseconds.
	MonotonicOrigin uint64 `json:"monotonicOrigin"`
	BootOrigin      uint64 `json:"bootOrigin"`
}

// A Call is one call of a guest: a tick, or an event.
type Call struct {
	// Time is on the monotonic clock.
	Time  time.Duration
	Tick  bool
	Event []byte
}

type callPrefix struct {
	Time time.Duration
	Tick bool
	Size uint32
}

// Encode writes c in the form that the result of [NewWriter] expects.
func (c Call) Encode(w io.Writer) error {
	if err := binary.Write(w, binary.LittleEndian, callPrefix{Time: c.Time, Tick: c.Tick, Size: uint32(len(c.Event))}); err != nil {
		return err
	}
	_, err := w.Write(c.Event)
	return err
}

// NewWriter starts a file for the encoded calls of b's guest. Closing the result completes the
// file, but does not close w.
func NewWriter(w io.Writer, b *modbundle.Bundle) (io.WriteCloser, error) {
	layout, err := findLayout(b)
	if err != nil {
		return nil, err
	}
	z, _ := gzip.NewWriterLevel(w, gzip.BestSpeed) // the level is valid
	if _, err := fmt.Fprintf(z, "%s%d\n", magic, version); err != nil {
		return nil, err
	}
	return z, json.NewEncoder(z).Encode(Header{
		Module: b.Manifest.Name, Layout: layout,
		MonotonicOrigin: readOrigin(unix.CLOCK_MONOTONIC), BootOrigin: readOrigin(unix.CLOCK_BOOTTIME),
	})
}

func readOrigin(clock int32) uint64 {
	var t unix.Timespec
	_ = unix.ClockGettime(clock, &t) // cannot fail
	return uint64(time.Now().UnixNano() - t.Nano())
}

// A Reader reads the calls of a file.
type Reader struct {
	Header
	src   *bufio.Reader
	event []byte
}

// NewReader checks that the whole file is intact and that its events suit b's guest, so that no
// row comes from a bad file. It returns a Reader at the first call.
func NewReader(file io.ReadSeeker, b *modbundle.Bundle) (*Reader, error) {
	layout, err := findLayout(b)
	if err != nil {
		return nil, err
	}
	r, err := readHeader(file)
	for err == nil {
		_, err = r.Next()
	}
	if !errors.Is(err, io.EOF) {
		return nil, err
	}
	if err := r.checkLayout(layout); err != nil {
		return nil, err
	}
	return readHeader(file)
}

func readHeader(file io.ReadSeeker) (*Reader, error) {
	if _, err := file.Seek(0, io.SeekStart); err != nil {
		return nil, err
	}
	errFormat := errs.Errorf(codes.InvalidArgument, "not a file of saved events").WithHint(saveHint)
	z, err := gzip.NewReader(file)
	if err != nil {
		return nil, errFormat
	}
	r := &Reader{src: bufio.NewReaderSize(z, maxHeader), event: make([]byte, modbundle.MaxRecordSize)}
	start := make([]byte, len(magic))
	if _, err := io.ReadFull(r.src, start); err != nil {
		return nil, damaged(err)
	}
	if string(start) != magic {
		return nil, errFormat
	}
	line, err := r.src.ReadSlice('\n')
	if err != nil {
		return nil, damaged(err)
	}
	if err := format.CheckText("the file", string(line), version); err != nil {
		// A damaged digit looks like another version, until the checksum at the end.
		if _, readErr := io.Copy(io.Discard, r.src); readErr != nil {
			return nil, damaged(readErr)
		}
		return nil, err
	}
	line, err = r.src.ReadSlice('\n')
	if err := cmp.Or(err, json.Unmarshal(line, &r.Header)); err != nil {
		return nil, damaged(err)
	}
	return r, nil
}

// Next returns the next call, or io.EOF after the last. It overwrites the previous call's event.
func (r *Reader) Next() (Call, error) {
	var p callPrefix
	switch err := binary.Read(r.src, binary.LittleEndian, &p); {
	case errors.Is(err, io.EOF):
		return Call{}, io.EOF
	case err != nil:
		return Call{}, damaged(err)
	case p.Size > modbundle.MaxRecordSize:
		return Call{}, damaged(fmt.Errorf("an event has %d bytes", p.Size))
	}
	if _, err := io.ReadFull(r.src, r.event[:p.Size]); err != nil {
		return Call{}, damaged(err)
	}
	return Call{Time: p.Time, Tick: p.Tick, Event: r.event[:p.Size]}, nil
}

// damaged does not wrap its cause, which may be io.EOF.
func damaged(cause error) error {
	return errs.Errorf(codes.InvalidArgument, "the file is damaged or incomplete: %v", cause).WithHint(saveHint)
}
