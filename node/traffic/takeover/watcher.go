//go:build linux

package takeover

import (
	"bytes"
	"context"
	_ "embed"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/ringbuf"
	"golang.org/x/sys/unix"

	"trivet/internal/feature"
	"trivet/internal/http/http1"
	"trivet/node/support"
)

// filterObject is bpf/filter.bpf.c, compiled by bpf/build.sh.
//
//go:embed filter.bpf.o
var filterObject []byte

const (
	// headWait is how long the start of a head is held for its end. A caller that uses Nagle's
	// algorithm sends no more until then.
	headWait = 100 * time.Millisecond
	// renewInterval is how often Serve renews its lease, which lasts for leaseTime. The lease ends
	// before a Linux caller's second retransmission, at about 600 ms.
	renewInterval, leaseTime = 100 * time.Millisecond, 500 * time.Millisecond
)

// watch is struct watch of filter.bpf.c.
type watch struct{ Start, Ack, Window, Seen uint32 }

// lease is struct lease of filter.bpf.c.
type lease struct {
	Until             time.Duration
	Moving, Selective uint32
	Clues             [4]uint32
}

// ErrFiltered reports that a socket has a filter which must stay.
var ErrFiltered = errors.New("the socket has a filter of its own")

// A Watcher reports the data that callers send to sockets, which it knows by their SO_COOKIE. It keeps
// no socket open. It is safe for concurrent use.
type Watcher struct {
	kernel struct {
		Filter  *ebpf.Program `ebpf:"trivet_takeover"`
		Moving  *ebpf.Program `ebpf:"trivet_moving"`
		Watches *ebpf.Map     `ebpf:"trivet_watches"`
		Wanted  *ebpf.Map     `ebpf:"trivet_wanted"`
		Holds   *ebpf.Map     `ebpf:"trivet_holds"`
		Lease   *ebpf.Map     `ebpf:"trivet_lease"`
		Records *ebpf.Map     `ebpf:"trivet_records"`
	}
	reader *ringbuf.Reader

	mu    sync.Mutex // guards the remaining fields, and those of the Holds that say so
	lease lease
	// raw has a raw socket for each address family in use.
	raw     map[int]Socket
	callers map[uint64]*follower
	holds   map[uint64]*Hold
	// heldBytes is the size of the segments in holds.
	heldBytes int
	// incomplete lists the holds that wait for the end of their head, the oldest first.
	incomplete []*Hold
}

// An Event is something that a caller has sent.
type Event struct {
	Cookie uint64
	Kind   Kind
	// Head is the head of a Request, or nil if it is invalid. Unless Hold is set, the server has it.
	Head *http1.Request
	// Hold keeps a valid request from the server. The handler must see that it is closed.
	Hold *Hold
}

// NewWatcher loads the filter.
func NewWatcher() (*Watcher, error) {
	w := &Watcher{callers: map[uint64]*follower{}, holds: map[uint64]*Hold{}, raw: map[int]Socket{}}
	err := load(filterObject, &w.kernel)
	if err != nil {
		return nil, err
	}
	w.reader, err = ringbuf.NewReader(w.kernel.Records)
	if err != nil {
		w.Close()
		return nil, fmt.Errorf("load socket filter: %w", err)
	}
	w.renew(leaseTime) // Serve is about to run
	return w, nil
}

// load assigns the programs and maps of a BPF object to the fields of to.
func load(object []byte, to any) error {
	if err := support.Check(feature.Takeover); err != nil {
		return err
	}
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		return fmt.Errorf("parse BPF object: %w", err)
	}
	if err := spec.LoadAndAssign(to, nil); err != nil {
		return support.Explain(feature.Takeover, fmt.Errorf("load BPF object: %w", err))
	}
	return nil
}

// Close releases the Watcher, after Serve has returned.
func (w *Watcher) Close() {
	if w.reader != nil {
		_ = w.reader.Close()
	}
	for _, raw := range w.raw {
		raw.Close()
	}
	k := w.kernel
	for _, object := range []io.Closer{k.Filter, k.Moving, k.Records, k.Lease, k.Holds, k.Wanted, k.Watches} {
		_ = object.Close()
	}
}

// SetClues lets a request pass without a hold unless its head has one of the texts, in any case. A
// hold delays a request, in which time the server's idle timer can fire. With a text of under four bytes,
// or too many, all requests are held.
func (w *Watcher) SetClues(texts ...string) {
	var clues []uint32
	selective := uint32(1)
	for _, text := range texts {
		if len(text) < 4 {
			selective = 0
		} else if clue := binary.BigEndian.Uint32([]byte(text)) | 0x20202020; !slices.Contains(clues, clue) {
			clues = append(clues, clue)
		}
	}
	w.updateLease(func(l *lease) {
		l.Selective, l.Clues = selective, [4]uint32{}
		if copy(l.Clues[:], clues) < len(clues) {
			l.Selective = 0
		}
	})
}

func (w *Watcher) renew(d time.Duration) {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &now) // it always exists
	w.updateLease(func(l *lease) { l.Until = time.Duration(now.Nano()) + d })
}

func (w *Watcher) updateLease(update func(*lease)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	update(&w.lease)
	_ = w.kernel.Lease.Put(uint32(0), w.lease) // an array has room
}

// Watch has the HTTP/1 requests to s reported. All sockets must be in one network namespace.
func (w *Watcher) Watch(s Socket, cookie uint64) error {
	// With an empty buffer, the result is the length of a classic filter.
	length, _ := getOption(s, unix.SOL_SOCKET, unix.SO_GET_FILTER, nil, 0)
	if locked, _ := unix.GetsockoptInt(int(s), unix.SOL_SOCKET, unix.SO_LOCK_FILTER); length > 0 || locked != 0 {
		return ErrFiltered
	}
	local, err := unmapped(unix.Getsockname(int(s)))
	if err != nil {
		return err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if _, isOpen := w.raw[familyOf(local)]; !isOpen {
		raw, err := s.newSibling(familyOf(local), unix.SOCK_RAW, unix.IPPROTO_RAW)
		if err != nil {
			return fmt.Errorf("open raw socket: %w", err)
		}
		w.raw[familyOf(local)] = raw
	}
	if err := w.kernel.Watches.Put(cookie, watch{}); err != nil {
		return fmt.Errorf("watch socket: %w", err)
	}
	w.callers[cookie] = new(follower)
	return s.attach(w.kernel.Filter)
}

// Sample has the next segment of a watched socket reported, whatever its kind.
func (w *Watcher) Sample(cookie uint64) {
	_ = w.kernel.Wanted.Put(cookie, uint32(0)) // it has as much room as Watches
}

// Forget lets all segments of a socket pass, once its hold is closed.
func (w *Watcher) Forget(cookie uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(w.callers, cookie)
	_ = w.kernel.Wanted.Delete(cookie)
	if w.holds[cookie] == nil {
		_, _ = w.kernel.Watches.Delete(cookie), w.kernel.Holds.Delete(cookie)
	}
}

// lookup returns the state of a socket, which is zero unless it is watched.
func (w *Watcher) lookup(cookie uint64) (state watch) {
	_ = w.kernel.Watches.Lookup(cookie, &state)
	return state
}

// Serve calls handle for each Event, until ctx is done and all holds are closed. Requests wait for
// handle, so it must be quick.
func (w *Watcher) Serve(ctx context.Context, handle func(Event)) error {
	defer w.renew(0)
	var record ringbuf.Record
	for renewAt := time.Now(); ; {
		if now := time.Now(); !now.Before(renewAt) {
			w.renew(leaseTime)
			renewAt = now.Add(renewInterval)
		}
		w.reader.SetDeadline(w.releaseIncomplete(renewAt))
		err := w.reader.ReadInto(&record)
		switch {
		case err == nil:
			err = w.handleRecord(record.RawSample, handle)
		case errors.Is(err, os.ErrDeadlineExceeded) && (ctx.Err() == nil || w.isHolding()):
			continue
		case errors.Is(err, os.ErrDeadlineExceeded):
			return nil
		}
		if err != nil {
			return err
		}
	}
}

func (w *Watcher) isHolding() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.holds) > 0
}

// releaseIncomplete releases the heads that have waited for too long. It returns the time of the next
// call, which is deadline at the latest.
func (w *Watcher) releaseIncomplete(deadline time.Time) time.Time {
	w.mu.Lock()
	defer w.mu.Unlock()
	for ; len(w.incomplete) > 0; w.incomplete = w.incomplete[1:] {
		switch h := w.incomplete[0]; {
		case h.reported:
		case !time.Now().Before(h.headDeadline):
			h.releaseLocked()
		case h.headDeadline.Before(deadline):
			return h.headDeadline
		default:
			return deadline
		}
	}
	return deadline
}

func (w *Watcher) handleRecord(record []byte, handle func(Event)) error {
	s := new(segment)
	n, err := binary.Decode(record, binary.NativeEndian, &s.recordHeader)
	if err != nil {
		return err
	}
	s.data = record[n:]
	for _, e := range w.dispatch(s) {
		handle(e)
	}
	return nil
}

// dispatch returns the events that s causes.
func (w *Watcher) dispatch(s *segment) (events []Event) {
	w.mu.Lock()
	defer w.mu.Unlock()
	switch f := w.callers[s.Cookie]; {
	case s.has(flagHeld):
		return w.holdLocked(f, s)
	case f == nil: // it has been forgotten
	case s.has(flagSample):
		events = append(events, Event{Cookie: s.Cookie, Kind: classify(s.data, int(s.Size))})
	default:
		f.follow(s, func(req *http1.Request) { events = append(events, Event{Cookie: s.Cookie, Kind: Request, Head: req}) })
	}
	return events
}
