package carrier

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"trivet/internal/runtime/gostack"
	"trivet/internal/runtime/panics"
	"trivet/tunnel"
	"trivet/tunnel/flow"
)

// maxDeclinable is how much a node can repeat to the application after [Stream.Decline], in bytes.
const maxDeclinable = 64 << 10

// Splice copies between st and conn until both directions have ended, and closes
// both. It passes on half closes and resets, each after the data that preceded it.
// If ctx is done, both sides are reset at once.
//
// The result is nil if both directions ended normally. If it is an
// [*UndeliveredError], conn stays open and belongs to the caller again.
func Splice(ctx context.Context, st *Stream, conn net.Conn) error {
	return SpliceObserved(ctx, st, conn, nil)
}

// SpliceObserved is like [Splice] and shows the data to o, which may be nil. If the result
// is [ErrDetached], st stays open and belongs to the caller again. If it is an
// [*InterruptedError], which needs a [Keeper], conn does.
func SpliceObserved(ctx context.Context, st *Stream, conn net.Conn, o Observer) error {
	// If this process dies, the local peer must not mistake the truncation for EOF.
	tunnel.ResetOnClose(conn, true)
	tunnel.LimitUnsent(conn)
	sp := &splicer{stream: st, socket: newSocket(conn), observer: o}
	sp.keeper, _ = o.(Keeper)
	defer context.AfterFunc(ctx, func() { st.Reset(errCanceled) })()

	if !st.mux.client {
		// This call may never return then, but nobody else must wait for it.
		defer context.AfterFunc(st.mux.abandoned, func() { tunnel.Reset(conn) })()
	}
	var uploader sync.WaitGroup
	withdrawn, aborted, err := sp.run(&uploader)

	if errors.Is(err, ErrDetached) {
		tunnel.ResetOnClose(conn, false)
		_ = conn.Close()
		uploader.Wait()
		return err
	}
	defer st.Close()
	switch {
	case withdrawn, sp.interrupted:
		_ = conn.SetReadDeadline(time.Now())
		uploader.Wait()
		_ = conn.SetDeadline(time.Time{})
		if withdrawn {
			return &UndeliveredError{Data: sp.early, Sent: sp.countSent(err)}
		}
		return &InterruptedError{Data: sp.held, cause: err}
	case err == nil, !aborted && tunnel.Drain(ctx, conn) && sp.finDelivered:
		tunnel.ResetOnClose(conn, false)
		_ = conn.Close()
	default:
		tunnel.Reset(conn)
	}
	uploader.Wait()
	return err
}

// A splicer holds the state of one Splice call.
type splicer struct {
	stream   *Stream
	socket   *socket
	observer Observer // may be nil
	keeper   Keeper   // observer, if it is one
	// early holds the data read while the connection can still go elsewhere. Flow control
	// bounds it until the stream is delivered, and maxDeclinable after that. upload owns it.
	early []byte
	// held is the data of an [InterruptedError]. upload owns it.
	held []byte

	// The mux's mutex guards the remaining fields.
	uploadDone, finDelivered, detached, interrupted bool
	// observed counts the buffered bytes that the observer has seen.
	observed int
}

// run starts the upload, and returns the state of the stream when the download has ended.
func (sp *splicer) run(uploader *sync.WaitGroup) (withdrawn, aborted bool, err error) {
	st := sp.stream
	st.mux.mu.Lock()
	defer st.mux.unlock()
	st.splice = sp
	uploader.Go(sp.upload)
	err = sp.downloadLocked()
	st.splice, sp.interrupted = nil, sp.isInterruptedLocked() && sp.observed == 0
	return st.withdrawn, st.aborted, err
}

// countSent returns [UndeliveredError.Sent] for a stream that was withdrawn with err.
func (sp *splicer) countSent(err error) int {
	if !errors.Is(err, errAbsent) {
		return 0 // the client has declined it unread
	}
	return min(int(sp.stream.out.Load()), len(sp.early))
}

// upload copies from the socket to the stream.
func (sp *splicer) upload() {
	gostack.Grow4K()
	st := sp.stream
	defer panics.Recover(st.Reset)
	eof := errors.Is(sp.socket.guard.ReadError(sp.socket.Conn, sp.copyToStream()), io.EOF)

	st.mux.mu.Lock()
	defer st.mux.unlock()
	switch {
	case sp.detachLocked(eof):
		// The stream stays open for another socket.
	case eof:
		st.closeWriteLocked()
	default:
		st.resetLocked(nil)
	}
	sp.uploadDone = true
	st.read.ready.Broadcast()
}

// copyToStream returns the error that ends reading. If the stream fails, it keeps
// reading, so that a local peer that is blocked in a write gets to read its response.
func (sp *splicer) copyToStream() error {
	st, buffers := sp.stream, &uploadBuffers{share: sp.stream.mux.flow.SendShare()}
	retain := !st.fromPeer && !st.mux.client
	for {
		buf, n, err := sp.socket.read(buffers)
		if err != nil {
			return err
		}
		p := (*buf)[:n]
		if retain {
			retain = sp.retainEarly(p)
		}
		if sp.holdBack(p, retain) {
			buffers.put(buf)
			return errAbsent
		}
		if sp.observer != nil {
			sp.observer.Output(p)
		}
		_, err = st.Write(p)
		buffers.put(buf)
		if err != nil && retain && sp.retainEarly(nil) {
			return err // undelivered: leave the unread data in the socket
		}
		buffers.credit = 0
		if n >= smallBuffers.size { // more is probably waiting
			buffers.credit = st.credit()
		}
	}
}

// uploadBuffers is a bufferSource that provides large buffers for bulk data while the budget allows.
// It cuts them to the size of the peer's window, so a stalled stream holds only a small one.
type uploadBuffers struct {
	share flow.Share
	// credit is the peer's room in bytes, or 0 if the stream has no bulk data.
	credit int
}

func (u *uploadBuffers) get() *[]byte {
	if u.credit <= flow.MinWindow || !u.share.ReserveSpare(largeBuffers.size) {
		return smallBuffers.get()
	}
	buf := largeBuffers.get()
	*buf = (*buf)[:min(u.credit, largeBuffers.size)]
	return buf
}

func (u *uploadBuffers) put(buf *[]byte) {
	if cap(*buf) == smallBuffers.size {
		smallBuffers.put(buf)
		return
	}
	*buf = (*buf)[:largeBuffers.size]
	largeBuffers.put(buf)
	u.share.Release(largeBuffers.size)
}

// retainEarly keeps a copy of p if the stream can still be withdrawn or declined, and reports
// whether it can.
func (sp *splicer) retainEarly(p []byte) bool {
	st := sp.stream
	st.mux.mu.Lock()
	defer st.mux.mu.Unlock()
	declinable := !st.flow.Accepted() && len(sp.early)+len(p) <= maxDeclinable
	if st.flow.Delivered() && !declinable && !st.withdrawn {
		st.committed, sp.early = true, nil
		return false
	}
	sp.early = append(sp.early, p...)
	return true
}

// downloadLocked accepts the stream and copies it to the socket until both directions have
// ended or the stream has failed.
func (sp *splicer) downloadLocked() (err error) {
	st, m := sp.stream, sp.stream.mux
	defer panics.Recover(func(panicked error) {
		err = panicked
		st.resetLocked(err)
	})
	st.flow.Accept()
	var writeErr error
	for {
		switch {
		case st.aborted:
			return st.err
		case sp.detached && st.err == nil:
			st.in.Add(uint64(sp.observed))
			sp.consumeLocked(sp.observed)
			return ErrDetached
		case writeErr != nil && (sp.uploadDone || st.err != nil):
			st.resetLocked(nil)
		case st.flow.Buffered() > 0 && writeErr != nil:
			// The socket may still hold a response. Reset only after upload has read it.
			sp.discardLocked()
		case st.flow.Buffered() > 0:
			blocks := st.flow.Peek(make([][]byte, 0, 16))
			sp.observeLocked(blocks...)
			sp.limitWriteLocked()
			var n int
			m.runUnlocked(func() { n, writeErr = sp.socket.write(blocks) })
			st.in.Add(uint64(n))
			sp.consumeLocked(n)
		case st.flow.FinReceived() && !sp.finDelivered && writeErr == nil:
			sp.finDelivered = true
			if w, ok := sp.socket.Conn.(interface{ CloseWrite() error }); ok {
				m.runUnlocked(func() { _ = w.CloseWrite() }) // upload detects a broken connection
			}
		case st.writeClosed && sp.finDelivered:
			return nil
		case st.err != nil:
			return st.err
		default:
			m.wakeWriterLocked()
			st.read.ready.Wait()
		}
	}
}

// limitWriteLocked keeps a socket write from outliving a failed stream.
func (sp *splicer) limitWriteLocked() {
	switch {
	case sp.stream.aborted:
		_ = sp.socket.SetWriteDeadline(time.Now())
	case sp.stream.err != nil:
		_ = sp.socket.SetWriteDeadline(time.Now().Add(tunnel.DrainTimeout))
	}
}
