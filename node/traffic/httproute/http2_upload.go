package httproute

import (
	"errors"
	"io"
	"maps"
	"net/http"
	"slices"
	"sync"

	"trivet/internal/runtime/panics"
)

// maxReplay is the number of bytes of a request body that are kept for another attempt.
// A server that refuses a stream has received at most its initial window, usually 64 KiB.
const maxReplay = 128 << 10

// An upload reads the body of an HTTP/2 request, so that the request can be sent again
// if a server refuses it. A direct caller would retry by itself, but package net/http
// cannot pass the refusal on. A nil upload stands for no body.
type upload struct {
	req *http.Request
	// declared holds the trailer names. req.Trailer changes when the body ends.
	declared http.Header
	pumping  sync.WaitGroup

	mu      sync.Mutex
	changed sync.Cond
	// mu guards the remaining fields.
	//
	// Until committed is set, data starts at the first byte of the body. While pump runs, nothing
	// else changes data, so it may read into the spare capacity without the mutex.
	data   []byte
	offset int      // of the next byte for reader; offset <= len(data)
	reader *attempt // nil between attempts
	// committed is set once sent data is no longer kept.
	committed, stopped bool
	err                error
}

// startUpload starts reading the body of r.
func startUpload(r *http.Request) *upload {
	if r.ContentLength == 0 && len(r.Trailer) == 0 {
		return nil
	}
	u := &upload{req: r, declared: r.Trailer.Clone()}
	u.changed.L = &u.mu
	u.pumping.Go(func() {
		defer panics.Recover(func(err error) {
			u.update(func() { u.err = err })
		})
		_ = u.pump()
	})
	return u
}

// pump returns nil if it has read the whole body.
func (u *upload) pump() error {
	u.mu.Lock()
	defer u.mu.Unlock()
	for size := 512; u.err == nil; {
		// Stay about a frame ahead of the reader, so that a slow server stops the caller.
		for len(u.data)-u.offset >= maxFrameSize && !u.stopped {
			u.changed.Wait()
		}
		u.committed = u.committed || u.offset > maxReplay
		// The request will not be sent again, so the bytes that were sent can be dropped.
		if u.committed {
			u.data, u.offset = append(u.data[:0], u.data[u.offset:]...), 0
		}
		if len(u.data) == cap(u.data) {
			u.data, size = slices.Grow(u.data, size), min(4*size, maxFrameSize)
		}
		free := u.data[len(u.data):cap(u.data)]
		var n int
		var err error
		runUnlocked(&u.mu, func() {
			n, err = u.req.Body.Read(free)
		})
		u.data, u.err = u.data[:len(u.data)+n], err
		u.changed.Broadcast()
	}
	if errors.Is(u.err, io.EOF) {
		return nil
	}
	return u.err
}

// update calls f under the mutex, unless u is nil.
func (u *upload) update(f func()) {
	if u != nil {
		u.mu.Lock()
		defer u.mu.Unlock()
		f()
		u.changed.Broadcast()
	}
}

// attach makes the upload the body of out.
func (u *upload) attach(out *http.Request) {
	u.update(func() {
		u.reader = &attempt{u, u.declared.Clone()}
		out.Body, out.Trailer = u.reader, u.reader.trailer
	})
}

// rewind ends the current attempt and reports whether another can read the whole body.
func (u *upload) rewind() bool {
	ok := true
	u.update(func() { ok, u.reader, u.offset = !u.committed, nil, 0 })
	return ok
}

func (u *upload) commit() { u.update(func() { u.committed = true }) }

// stop must be called before the handler returns.
func (u *upload) stop() {
	if u != nil {
		_ = u.req.Body.Close()
		u.update(func() { u.stopped = true })
		u.pumping.Wait()
		u.update(func() { u.reader, u.data, u.offset = nil, nil, 0 }) // an attempt may outlive the handler
	}
}

// An attempt is the body of one outgoing request.
type attempt struct {
	*upload
	trailer http.Header
}

func (a *attempt) Read(p []byte) (_ int, err error) {
	defer panics.RecoverTo(&err)
	a.mu.Lock()
	defer a.mu.Unlock()
	for a.reader == a && a.offset == len(a.data) && a.err == nil {
		a.changed.Wait()
	}
	if a.reader != a {
		return 0, http.ErrBodyReadAfterClose
	}
	n := copy(p, a.data[a.offset:])
	a.offset += n
	a.changed.Broadcast()
	if a.offset < len(a.data) {
		return n, nil
	}
	// The values of trailers are known only after the body.
	if errors.Is(a.err, io.EOF) {
		maps.Copy(a.trailer, a.req.Trailer)
	}
	return n, a.err
}

func (a *attempt) Close() error {
	a.update(func() {
		if a.reader == a {
			a.reader = nil
		}
	})
	return nil
}
