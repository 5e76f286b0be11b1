package carrier

import (
	"encoding/binary"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"time"

	"trivet/internal/sys/sockutil"
)

// A datagramBuffer holds a length prefix and the largest datagram.
type datagramBuffer [2 + 1<<16 - 1]byte

var datagramBuffers = sync.Pool{New: func() any { return new(datagramBuffer) }}

// Datagrams presents a datagram connection as a byte stream for [Splice], prefixing
// each datagram with its length in two bytes. Both ends of the stream must use it.
//
// Read returns EOF once the connection fails, is closed or times out, or the peer's
// flow has ended.
type Datagrams struct {
	net.Conn
	// The reader owns these. rest is the unread part of buf.
	rest []byte
	buf  *datagramBuffer
	// part holds an incomplete datagram. The writer owns it.
	part []byte

	idle time.Duration

	mu    sync.Mutex
	timer *time.Timer // guarded by mu; nil before the first datagram
	cause error       // guarded by mu
}

// NewDatagrams wraps conn. If idle is positive, conn is closed when that much time
// has passed since the last datagram.
func NewDatagrams(conn net.Conn, idle time.Duration) *Datagrams {
	return &Datagrams{Conn: conn, idle: idle}
}

// Cause returns the error that ended the flow, or nil if it is open or ended normally.
func (d *Datagrams) Cause() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.cause
}

// fail records the first error and closes the connection.
func (d *Datagrams) fail(err error) {
	d.mu.Lock()
	if d.cause == nil && !errors.Is(err, net.ErrClosed) {
		d.cause = err
	}
	d.mu.Unlock()
	_ = d.Close()
}

// resetIdleTimer postpones the idle timeout.
func (d *Datagrams) resetIdleTimer() {
	if d.idle <= 0 {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case d.timer == nil:
		d.timer = time.AfterFunc(d.idle, func() { _ = d.Conn.Close() })
	case d.timer.Stop(): // false once the connection is closed
		d.timer.Reset(d.idle)
	}
}

// Close implements net.Conn.
func (d *Datagrams) Close() error {
	d.mu.Lock()
	if d.timer != nil {
		d.timer.Stop()
	}
	d.mu.Unlock()
	return d.Conn.Close()
}

// CloseWrite closes the connection, because a flow has no half close.
func (d *Datagrams) CloseWrite() error { return d.Close() }

// Await waits until Read would not block, without holding a buffer. It may return
// early, and fails only if the read deadline passes.
func (d *Datagrams) Await() error {
	if len(d.rest) > 0 {
		return nil
	}
	var err error
	if w, ok := d.Conn.(interface{ Await() error }); ok {
		err = w.Await()
	} else {
		err = waitReadable(d.Conn)
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return err
	}
	if err != nil {
		d.fail(err)
	}
	return nil
}

// Read returns length-prefixed datagrams from the connection.
func (d *Datagrams) Read(b []byte) (int, error) {
	if len(d.rest) == 0 {
		buf := datagramBuffers.Get().(*datagramBuffer)
		n, err := d.Conn.Read(buf[2:])
		if err != nil {
			datagramBuffers.Put(buf)
			if errors.Is(err, os.ErrDeadlineExceeded) {
				return 0, err
			}
			d.fail(err)
			return 0, io.EOF
		}
		d.resetIdleTimer()
		binary.BigEndian.PutUint16(buf[:], uint16(n))
		d.buf, d.rest = buf, buf[:2+n]
	}
	n := copy(b, d.rest)
	d.rest = d.rest[n:]
	if len(d.rest) == 0 {
		datagramBuffers.Put(d.buf)
		d.buf = nil
	}
	return n, nil
}

// Write sends the length-prefixed datagrams in b, which may be split anywhere. It
// never fails: a send error ends the flow and is reported by [Datagrams.Cause].
func (d *Datagrams) Write(b []byte) (int, error) {
	total := len(b)
	for len(b) > 0 {
		if len(d.part) == 0 {
			if datagram, rest := cutDatagram(b); datagram != nil {
				d.send(datagram)
				b = rest
				continue
			}
		}
		missing := 2 - len(d.part)
		if missing <= 0 {
			missing += int(binary.BigEndian.Uint16(d.part))
		}
		n := min(missing, len(b))
		d.part, b = append(d.part, b[:n]...), b[n:]
		if datagram, _ := cutDatagram(d.part); datagram != nil {
			d.send(datagram)
			d.part = nil
		}
	}
	return total, nil
}

// cutDatagram splits off the first datagram, or returns nil, b if it is incomplete.
func cutDatagram(b []byte) (datagram, rest []byte) {
	if len(b) < 2 {
		return nil, b
	}
	end := 2 + int(binary.BigEndian.Uint16(b))
	if len(b) < end {
		return nil, b
	}
	return b[2:end], b[end:]
}

func (d *Datagrams) send(b []byte) {
	d.resetIdleTimer()
	// An oversized datagram is dropped without ending the flow.
	if _, err := d.Conn.Write(b); err != nil && !errors.Is(err, sockutil.ErrMessageTooLong) {
		d.fail(err)
	}
}

// Detach ends the use of d without closing its connection. It returns the datagrams in
// data, which must be the Data of an [UndeliveredError].
func (d *Datagrams) Detach(data []byte) (datagrams [][]byte) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.timer != nil {
		d.timer.Stop()
	}
	for p, rest := cutDatagram(append(data, d.rest...)); p != nil; p, rest = cutDatagram(rest) {
		datagrams = append(datagrams, p)
	}
	return datagrams
}
