//go:build linux

package worker

import (
	"encoding/binary"
	"fmt"
	"io"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/module/modpolicy"
	"trivet/internal/stringsx"
	"trivet/node/module/instance"
)

// messageKind identifies the type of a message.
type messageKind uint32

const (
	// msgSettings is the host's first message. The body is settings in JSON.
	msgSettings messageKind = iota + 1
	// msgCheck and msgRun are requests from the host. The body is a module bundle.
	msgCheck
	msgRun
	// msgPrepared reports that the programs are loaded and the guest is compiled. The worker
	// attaches the programs when the host answers with one byte.
	msgPrepared
	// msgReady reports that the module is running.
	msgReady
	// msgWarning carries the text of a warning.
	msgWarning
	// msgFailure carries the latest conversion error.
	msgFailure
	// msgRows carries the data of a rowset.Block.
	msgRows
	// msgExit is the worker's last message. The body is a google.rpc.Status, or empty
	// on success.
	msgExit
	// msgRecord is like msgRun, and also asks for msgEvents.
	msgRecord
	// msgEvents carries the next bytes for [Config.Events].
	msgEvents
)

type settings struct {
	Limits   modpolicy.Limits
	CacheDir string
	// Filtered makes the worker ask for opIncludes. The others are as in [Filter].
	Filtered, Strict, Scoped bool
}

// A header precedes every message.
type header struct {
	Kind messageKind
	// Size is the length of the body in bytes.
	Size uint32
	// Counters is set in msgRows. Events count as processed once their rows are sent.
	Counters instance.Counters
	// Rows is the number of rows in the body of msgRows, and Table the index of their table.
	Rows, Table uint64
}

// headerSize is the encoded size of a header.
var headerSize = binary.Size(header{})

// write encodes h into the space reserved by newMessage and sends b. It uses a
// single Write so that concurrent messages do not interleave.
func (h header) write(to io.Writer, b []byte) error {
	h.Size = uint32(len(b) - headerSize)
	if _, err := binary.Encode(b, binary.NativeEndian, h); err != nil {
		return err
	}
	_, err := to.Write(b)
	return err
}

// newMessage returns body prefixed with space for a header.
func newMessage(body ...byte) []byte {
	return append(make([]byte, headerSize, headerSize+len(body)), body...)
}

// An eventWriter sends each write as a msgEvents.
type eventWriter struct{ host io.Writer }

// Write implements io.Writer.
func (w eventWriter) Write(b []byte) (int, error) {
	if err := (header{Kind: msgEvents}).write(w.host, newMessage(b...)); err != nil {
		return 0, err
	}
	return len(b), nil
}

// reader reads messages.
type reader struct {
	src io.Reader
	// limit is the maximum body size.
	limit uint32
	body  []byte
}

// next reads a message. The body is valid until the next call.
func (r *reader) next() (h header, body []byte, err error) {
	if err := binary.Read(r.src, binary.NativeEndian, &h); err != nil {
		return h, nil, err
	}
	if h.Size > r.limit {
		return h, nil, fmt.Errorf("message has %d bytes, limit is %d", h.Size, r.limit)
	}
	if uint32(cap(r.body)) < h.Size {
		r.body = make([]byte, h.Size)
	}
	_, err = io.ReadFull(r.src, r.body[:h.Size])
	return h, r.body[:h.Size], err
}

// maxStatusText limits the message of a status, in bytes.
const maxStatusText = 3000

// encodeStatus returns err as a google.rpc.Status, or nothing if err is nil.
func encodeStatus(err error) []byte {
	if err == nil {
		return nil
	}
	s := status.Convert(errs.Status(err)).Proto()
	s.Message = stringsx.Truncate(s.GetMessage(), maxStatusText)
	body, _ := proto.Marshal(s) // fails only for invalid UTF-8
	return body
}

// decodeStatus reverses encodeStatus.
func decodeStatus(body []byte) error {
	s := new(spb.Status)
	if err := proto.Unmarshal(body, s); err != nil {
		return fmt.Errorf("decode worker status: %w", err)
	}
	s.Message = stringsx.Truncate(s.GetMessage(), maxStatusText)
	if err := status.ErrorProto(s); err != nil {
		return errs.From(err)
	}
	return nil
}
