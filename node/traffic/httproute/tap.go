package httproute

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/runtime/panics"
	"trivet/tunnel"
)

// Limits of a Tap. A copy that would exceed them is dropped.
const (
	// MaxTapCopies limits the copies in progress.
	MaxTapCopies = 512
	// MaxTapBytes limits the bytes that wait to be sent.
	MaxTapBytes = 16 << 20
	// tapLinger is how long a copy may last after its original has ended.
	tapLinger = 30 * time.Second
)

var errTapFull = errors.New("tap is full")

// A Tap is a destination for copies. Each copy has its own connection, and responses are
// discarded. A copy is complete or ends in a reset; it never has a gap. A Tap may be
// shared by any number of callers.
type Tap struct {
	To Destination
	// OnDrop is called for each copy that was cut short or not answered. It must not block.
	OnDrop func()
	// Catch, if set, replaces the connections with [Router.SendCaught]. OnDrop is then called
	// only for exchanges that match.
	Catch *Catch

	copies, bytes atomic.Int64
}

// A DialFunc connects to a destination.
type DialFunc func(context.Context, Destination) (net.Conn, error)

// TapConn returns a connection that copies everything read from conn to taps. The caller
// must call finish when it has stopped reading, which waits for the copies.
func TapConn(ctx context.Context, conn net.Conn, taps []*Tap, dial DialFunc) (tapped net.Conn, finish func()) {
	var workers sync.WaitGroup
	c := startCopies(ctx, &workers, taps, dial, sendConn)
	return tunnel.WithReader(conn, tapReader{conn, c}), func() {
		c.finish(nil)
		workers.Wait()
	}
}

type tapReader struct {
	io.Reader
	copies copies
}

func (r tapReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	_, _ = r.copies.Write(p[:n])
	if errors.Is(err, io.EOF) {
		r.copies.finish(nil)
	}
	return n, err
}

// A sendFunc sends a copy on conn and waits for the response.
type sendFunc func(ctx context.Context, conn net.Conn, data io.ReadCloser) error

// sendWhile copies data to conn while it runs receive.
func sendWhile(conn net.Conn, data io.Reader, halfClose bool, receive func() error) error {
	received := make(chan error, 1)
	go func() { received <- panics.Try(receive) }()
	buf := copyBuffers.Get().(*[maxFrameSize]byte)
	defer copyBuffers.Put(buf)
	_, err := io.CopyBuffer(conn, data, buf[:])
	if err != nil {
		tunnel.Reset(conn)
	} else if halfClose {
		_ = tunnel.CloseWrite(conn) // all data is sent
	}
	return errors.Join(err, <-received)
}

func sendConn(_ context.Context, conn net.Conn, data io.ReadCloser) error {
	return sendWhile(conn, data, true, func() error {
		_, err := io.Copy(io.Discard, conn)
		return err
	})
}

// sendHTTP1 does not half-close, because many servers would cancel the request.
func sendHTTP1(isHEAD bool) sendFunc {
	return func(_ context.Context, conn net.Conn, data io.ReadCloser) error {
		in := http1.NewReader(conn)
		return sendWhile(conn, data, false, func() error { return discardResponse(in, isHEAD) })
	}
}

func discardResponse(in *http1.Reader, toHEAD bool) error {
	for resp := new(http1.Response); ; {
		if err := in.ReadResponse(resp); err != nil {
			return err
		}
		length := resp.BodyLength(toHEAD)
		resp.DropFields()
		if err := in.CopyMessage(io.Discard, length); err != nil || !resp.IsInterim() {
			return err
		}
	}
}

func sendHTTP2(r *http.Request) sendFunc {
	template := newOutgoing(context.Background(), r)
	return func(ctx context.Context, conn net.Conn, data io.ReadCloser) error {
		cc, err := newClientConn(ctx, conn, socketWindow)
		if err != nil {
			return err
		}
		out := template.WithContext(ctx)
		if out.ContentLength != 0 {
			out.Body = data
		}
		resp, err := cc.RoundTrip(out)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		_, err = io.Copy(io.Discard, resp.Body)
		return err
	}
}

// copies are the receivers of one request or connection. Their methods never wait for a tap.
type copies []interface {
	push(p []byte)
	finish(err error)
}

func startCopies(ctx context.Context, workers *sync.WaitGroup, taps []*Tap, dial DialFunc, send sendFunc) copies {
	var c copies
	for _, tap := range taps {
		if tap.Catch != nil {
			continue
		}
		if tap.copies.Add(1) > MaxTapCopies {
			tap.copies.Add(-1)
			tap.OnDrop()
			continue
		}
		ctx, cancel := context.WithCancel(ctx)
		q := &queue{tap: tap, cancel: cancel}
		q.changed.L = &q.mu
		c = append(c, q)
		workers.Go(func() {
			defer tap.copies.Add(-1)
			defer q.release()
			defer panics.Recover(func(error) { tap.OnDrop() })
			if q.deliver(ctx, dial, send) != nil {
				tap.OnDrop()
			}
		})
	}
	return c
}

// Write never fails.
func (c copies) Write(p []byte) (int, error) {
	for _, q := range c {
		q.push(p)
	}
	return len(p), nil
}

// finish ends the data, which is incomplete if err is not nil.
func (c copies) finish(err error) {
	for _, q := range c {
		q.finish(err)
	}
}

// Bounds of a block of a queue, in bytes.
const minBlock, maxBlock = 512, 32 << 10

// A queue holds the unsent bytes of a copy.
type queue struct {
	tap    *Tap
	cancel context.CancelFunc // aborts the delivery

	mu      sync.Mutex
	changed sync.Cond
	// blocks holds size bytes, and none is empty. A single buffer would keep its peak size while
	// a few bytes remain. mu guards both.
	blocks [][]byte
	size   int
	err    error       // guarded by mu; follows the data
	linger *time.Timer // guarded by mu
}

func (q *queue) deliver(ctx context.Context, dial DialFunc, send sendFunc) error {
	conn, err := dial(ctx, q.tap.To)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() {
		tunnel.Reset(conn)
		_ = q.Close()
	})()
	return send(ctx, conn, q)
}

func (q *queue) push(p []byte) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.err != nil {
		return
	}
	if !q.tap.reserve(len(p)) {
		q.discardLocked(errTapFull)
		q.cancel()
		return
	}
	q.size += len(p)
	for len(p) > 0 {
		last := len(q.blocks) - 1
		if last < 0 || len(q.blocks[last]) == cap(q.blocks[last]) {
			q.blocks = append(q.blocks, make([]byte, 0, min(max(len(p), minBlock), maxBlock)))
			last++
		}
		n := min(len(p), cap(q.blocks[last])-len(q.blocks[last]))
		q.blocks[last], p = append(q.blocks[last], p[:n]...), p[n:]
	}
	q.changed.Broadcast()
}

// reserve counts n more bytes toward MaxTapBytes, and reports whether they fit.
func (t *Tap) reserve(n int) bool {
	if t.bytes.Add(int64(n)) <= MaxTapBytes {
		return true
	}
	t.bytes.Add(int64(-n))
	return false
}

func (t *Tap) release(n int) { t.bytes.Add(int64(-n)) }

func (q *queue) finish(err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.err == nil {
		q.err = cmp.Or(err, io.EOF)
		q.changed.Broadcast()
	}
	if q.linger == nil && q.cancel != nil {
		q.linger = time.AfterFunc(tapLinger, q.cancel)
	}
}

func (q *queue) Read(p []byte) (int, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for q.size == 0 && q.err == nil {
		q.changed.Wait()
	}
	if q.size == 0 {
		return 0, q.err
	}
	n := 0
	for n < len(p) && len(q.blocks) > 0 {
		copied := copy(p[n:], q.blocks[0])
		n += copied
		q.blocks[0] = q.blocks[0][copied:]
		if len(q.blocks[0]) == 0 {
			q.blocks[0] = nil
			q.blocks = q.blocks[1:]
		}
	}
	q.size -= n
	q.tap.release(n)
	return n, nil
}

// Close discards the remaining and all future data.
func (q *queue) Close() error {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.discardLocked(net.ErrClosed)
	return nil
}

// release frees the queue after the delivery.
func (q *queue) release() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.discardLocked(net.ErrClosed)
	q.cancel()
	q.cancel = nil
	if q.linger != nil {
		q.linger.Stop()
	}
}

func (q *queue) discardLocked(err error) {
	q.tap.release(q.size)
	q.blocks, q.size, q.err = nil, 0, err
	q.changed.Broadcast()
}
