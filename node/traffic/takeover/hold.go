//go:build linux

package takeover

import (
	"bytes"
	"io"
	"os"
	"time"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"trivet/internal/http/http1"
)

// permanentHold is PERMANENT of filter.bpf.c. Unlike the hold that the filter starts, it needs no lease.
const permanentHold uint32 = 1

// maxHeldBytes bounds the copies of a Watcher's held segments. Callers retransmit the others.
const maxHeldBytes = 16 << 20

// A Hold keeps a request from its server. The server's socket meanwhile gets nothing from the caller.
type Hold struct {
	// Certain is set if a request begins here by the framing of earlier requests. Otherwise the
	// request could be the content of another, whose start the Watcher has not seen.
	Certain bool

	w    *Watcher
	head *http1.Request
	// first is the segment in which the request starts.
	first *segment
	// position is that of first.
	position     position
	headDeadline time.Time

	// The Watcher's mutex guards these fields.
	segments []*segment
	// start has the bytes of segments that follow each other, up to the end of the head.
	start    []byte
	reported bool

	// drained is set once the server has got a request of the node's in place of the held one.
	drained *drainedSocket
	// twin is set before that.
	twin *twinSocket
}

// holdLocked takes a held segment. It returns the event of a head that is now complete. f is nil
// if the socket is forgotten.
func (w *Watcher) holdLocked(f *follower, s *segment) []Event {
	h := w.holds[s.Cookie]
	if s.has(flagFirst) {
		if h != nil { // its lease has run out
			h.detachLocked()
		}
		h = w.startHoldLocked(f, s)
	}
	if h == nil {
		s.send(w.raw) // the hold has ended, so this reaches whichever socket has the connection
		return nil
	}
	if s == h.first || w.heldBytes < maxHeldBytes {
		s.data = bytes.Clone(s.data)
		h.segments = append(h.segments, s)
		w.heldBytes += len(s.data)
	}
	if h.reported {
		return nil
	}
	if s.Seq == h.first.Seq+uint32(len(h.start)) {
		h.start = append(h.start, s.data...)
	}
	if !hasHead(h.start) && len(h.start) < http1.MaxHead {
		return nil
	}
	h.head, h.reported = parseHead(h.start), true
	if h.head == nil || h.position == insideRequest {
		h.releaseLocked()
		return nil
	}
	return []Event{{Cookie: s.Cookie, Kind: Request, Head: h.head, Hold: h}}
}

func (w *Watcher) startHoldLocked(f *follower, s *segment) *Hold {
	h := &Hold{w: w, first: s, position: insideRequest, headDeadline: time.Now().Add(headWait)}
	if f != nil {
		h.position = f.locate(s)
		h.Certain = h.position == betweenRequests && f.confirmed
	}
	w.holds[s.Cookie], w.incomplete = h, append(w.incomplete, h)
	return h
}

// MarkLast returns the input of the moved connection, in which the held request has "Connection: close".
func (h *Hold) MarkLast(moved io.Reader) io.Reader {
	head := h.head.Replace("connection", "Connection: close\r\n")
	return io.MultiReader(bytes.NewReader(head), &skipReader{moved, int64(len(h.head.Raw))})
}

// A skipReader omits the first bytes of its input.
type skipReader struct {
	in   io.Reader
	skip int64
}

func (r *skipReader) Read(p []byte) (int, error) {
	n, err := io.CopyN(io.Discard, r.in, r.skip)
	r.skip -= n
	if err != nil {
		return 0, err
	}
	return r.in.Read(p)
}

// makePermanent leaves it to Close alone to end the hold. Neither the death of this process nor another
// Watcher does so.
func (h *Hold) makePermanent(s Socket) error {
	w, cookie := h.w, h.first.Cookie
	w.mu.Lock()
	defer w.mu.Unlock()
	// The socket may have lost its filter, or the lease may have run out.
	isHeld := w.callers[cookie] != nil && w.holds[cookie] == h && w.lookup(cookie).Start == h.first.Seq
	if !isHeld || w.kernel.Holds.Update(cookie, permanentHold, ebpf.UpdateExist) != nil {
		return ErrBusy
	}
	return os.NewSyscallError("lock socket filter", unix.SetsockoptInt(int(s), unix.SOL_SOCKET, unix.SO_LOCK_FILTER, 1))
}

// Close ends the hold. The request goes on to the server, or to the connection that [Hold.Move]
// has returned. Between [Hold.Drain] and Move, Close resets the connection.
func (h *Hold) Close() {
	if h.drained != nil {
		h.drained.reset()
	}
	h.closeTwin()
	h.w.mu.Lock()
	defer h.w.mu.Unlock()
	h.releaseLocked()
}

func (h *Hold) releaseLocked() {
	w, cookie, segments := h.w, h.first.Cookie, h.segments
	if w.holds[cookie] != h {
		return
	}
	h.detachLocked()
	if w.callers[cookie] == nil {
		_ = w.kernel.Watches.Delete(cookie)
	}
	_ = w.kernel.Holds.Delete(cookie) // the filter may have done so
	for _, s := range segments {
		s.send(w.raw)
	}
}

func (h *Hold) detachLocked() {
	for _, s := range h.segments {
		h.w.heldBytes -= len(s.data)
	}
	h.segments, h.reported = nil, true
	delete(h.w.holds, h.first.Cookie)
}

// send sends a segment in the caller's name, which follows offset bytes of the held request.
func (h *Hold) send(offset int, ack, window uint32, data []byte) {
	h.w.mu.Lock()
	defer h.w.mu.Unlock()
	h.first.forge(h.first.Seq+uint32(offset), ack, uint16(window), data).send(h.w.raw)
}
