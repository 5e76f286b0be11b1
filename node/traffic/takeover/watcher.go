//go:build linux

package takeover

import (
	"bytes"
	_ "embed"
	"encoding/binary"
	"errors"
	"fmt"
	"net/http"
	"os"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/ringbuf"
	"golang.org/x/sys/unix"

	"trivet/internal/http/http1"
)

// object is bpf/filter.bpf.c, compiled by bpf/build.sh.
//
//go:embed filter.bpf.o
var object []byte

const (
	// maxHead is how much of a held request is reported. It exceeds the ten segments that a
	// caller sends before it waits for an acknowledgment.
	maxHead = 16 << 10
	// sampleSize is how much of any other segment is reported.
	sampleSize = 256
	// moveTime is the part of a hold that must remain for a move to begin.
	moveTime = 100 * time.Millisecond
)

// The offsets in struct record of filter.bpf.c, and the values of its kind.
const (
	recordCookie = 0
	recordKind   = 8
	recordSeq    = 12
	recordSize   = 16
	recordData   = 20

	kindHeldFirst = 1
	kindHeldMore  = 2
)

// watch is struct watch of filter.bpf.c.
type watch struct {
	Until                             uint64
	Start, Ack, DataAck, Next, Passed uint32
	_                                 uint32
}

// ErrFiltered reports that the server has given a socket a filter, which must stay.
var ErrFiltered = errors.New("the socket has a filter of its own")

// A Watcher reports the data that callers send to sockets, which it knows by their SO_COOKIE. It keeps
// no socket open. It is not safe for concurrent use.
type Watcher struct {
	kernel struct {
		Filter  *ebpf.Program `ebpf:"trivet_takeover"`
		Watches *ebpf.Map     `ebpf:"trivet_watches"`
		Wanted  *ebpf.Map     `ebpf:"trivet_wanted"`
		Records *ebpf.Map     `ebpf:"trivet_records"`
	}
	reader  *ringbuf.Reader
	record  ringbuf.Record
	callers map[uint64]*caller
}

// A caller is a Watcher's record of the data that one socket receives.
type caller struct {
	// held is the start of the held request, whose sequence number is seq.
	held []byte
	seq  uint32
	// follows reports whether a request at a sequence number follows the request that was released
	// last. It is nil unless that request is known.
	follows func(seq uint32) bool
}

// NewWatcher loads the filter.
func NewWatcher() (*Watcher, error) {
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		return nil, fmt.Errorf("parse BPF object: %w", err)
	}
	w := &Watcher{callers: map[uint64]*caller{}}
	if err := spec.LoadAndAssign(&w.kernel, nil); err != nil {
		return nil, fmt.Errorf("load socket filter: %w", err)
	}
	w.reader, err = ringbuf.NewReader(w.kernel.Records)
	if err != nil {
		w.Close()
		return nil, fmt.Errorf("load socket filter: %w", err)
	}
	return w, nil
}

// Close releases the Watcher. Call [Watcher.Forget] and [Socket.Unwatch] first.
func (w *Watcher) Close() {
	if w.reader != nil {
		_ = w.reader.Close()
	}
	k := w.kernel
	_, _, _, _ = k.Filter.Close(), k.Records.Close(), k.Wanted.Close(), k.Watches.Close()
}

// Watch has the next HTTP/1 request to s held back and reported.
func (w *Watcher) Watch(s Socket, cookie uint64) error {
	// With an empty buffer, the result is the length of a classic filter.
	if length, _ := getOption(s, unix.SOL_SOCKET, unix.SO_GET_FILTER, nil, 0); length > 0 {
		return ErrFiltered
	}
	if err := w.kernel.Watches.Put(cookie, watch{}); err != nil {
		return fmt.Errorf("watch socket: %w", err)
	}
	w.callers[cookie] = new(caller)
	return os.NewSyscallError("attach socket filter", unix.SetsockoptInt(int(s), unix.SOL_SOCKET, unix.SO_ATTACH_BPF, w.kernel.Filter.FD()))
}

// Sample has the next segment of a watched socket reported, whatever its kind.
func (w *Watcher) Sample(cookie uint64) {
	_ = w.kernel.Wanted.Put(cookie, uint64(0)) // it has as much room as Watches
}

// Forget lets all segments of a socket pass.
func (w *Watcher) Forget(cookie uint64) {
	_, _ = w.kernel.Watches.Delete(cookie), w.kernel.Wanted.Delete(cookie)
	delete(w.callers, cookie)
}

// lookup returns the state of a socket, which is zero unless it is watched.
func (w *Watcher) lookup(cookie uint64) (state watch) {
	_ = w.kernel.Watches.Lookup(cookie, &state)
	return state
}

// IsHolding reports whether a request is held back for long enough to move its socket.
func (w *Watcher) IsHolding(cookie uint64) bool {
	var now unix.Timespec
	if unix.ClockGettime(unix.CLOCK_MONOTONIC, &now) != nil {
		return false
	}
	return time.Duration(int64(w.lookup(cookie).Until)-now.Nano()) > moveTime
}

// IsAnswered reports whether the caller has sent data since Watch, and has received
// data after that. Unlike the times in TCP_INFO, it is exact within a clock tick.
func (w *Watcher) IsAnswered(cookie uint64) bool {
	state := w.lookup(cookie)
	return state.Passed != 0 && state.Ack != state.DataAck
}

// Held returns the head of the request that Next has reported, or nil if it is invalid or
// incomplete. Unless certain is set, it may be part of a body that only looks like a request.
func (w *Watcher) Held(s Socket, cookie uint64) (_ *http1.Request, certain bool) {
	c := w.callers[cookie]
	if c.follows != nil {
		certain = c.follows(c.seq)
	} else {
		progress, err := s.Progress()
		certain = err == nil && progress == Progress{}
	}
	req := new(http1.Request)
	if http1.NewReader(bytes.NewReader(c.held)).ReadRequest(req) != nil {
		return nil, certain
	}
	return req, certain
}

// Release gives the held request to the server, and has the next request held. If the server
// responds, the next data is certainly a request.
func (w *Watcher) Release(s Socket, cookie uint64) error {
	st, err := s.state()
	if err != nil {
		return err
	}
	c := w.callers[cookie]
	req, _ := w.Held(s, cookie)
	end := c.seq + 1
	c.held, c.follows = nil, nil
	switch {
	case req == nil, !st.isAnswered():
	case req.Upgrade != nil, string(req.Method) == http.MethodConnect:
		// The following bytes belong to another protocol.
	case req.BodyLength == http1.Chunked:
		// A proxy starts each write with the size of a chunk, which is no request line.
		c.follows = func(uint32) bool { return true }
	case req.BodyLength < 1<<30:
		end = c.seq + uint32(len(req.Raw)) + uint32(req.BodyLength)
		c.follows = func(seq uint32) bool { return seq == end }
	}
	state := w.lookup(cookie)
	if err := w.kernel.Watches.Put(cookie, watch{Ack: state.Ack, DataAck: state.Ack, Next: end, Passed: 1}); err != nil {
		return fmt.Errorf("release request: %w", err)
	}
	return nil
}

// Next returns the next report. At the deadline its error is os.ErrDeadlineExceeded.
func (w *Watcher) Next(deadline time.Time) (cookie uint64, _ Kind, _ error) {
	w.reader.SetDeadline(deadline)
	for {
		if err := w.reader.ReadInto(&w.record); err != nil {
			return 0, Silent, err
		}
		b := w.record.RawSample
		cookie = binary.NativeEndian.Uint64(b[recordCookie:])
		seq, data := binary.NativeEndian.Uint32(b[recordSeq:]), b[recordData:]
		c, watched := w.callers[cookie]
		if !watched {
			continue
		}
		switch binary.NativeEndian.Uint32(b[recordKind:]) {
		case kindHeldFirst:
			c.held, c.seq = bytes.Clone(data), seq
			return cookie, Request, nil
		case kindHeldMore:
			if c.held != nil && seq == c.seq+uint32(len(c.held)) {
				c.held = append(c.held, data[:min(len(data), maxHead-len(c.held))]...)
			}
		default:
			return cookie, classify(data, int(binary.NativeEndian.Uint32(b[recordSize:]))), nil
		}
	}
}

// Interrupt makes a call of Next return. Unlike the other methods, any goroutine may call it.
func (w *Watcher) Interrupt() { _ = w.reader.Flush() }
