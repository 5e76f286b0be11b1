package carrier

import (
	"encoding/binary"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"time"

	"trivet/internal/sockerr"
)

// datagramBuffer has room for a length and the longest that it can tell.
type datagramBuffer [2 + 1<<16 - 1]byte

var datagramBuffers = sync.Pool{New: func() any { return new(datagramBuffer) }}

// Datagrams makes the connection of a stream of one whose Reads and Writes are a
// datagram each: both ends of the stream have to be such. On the way each is
// preceded by its length, in two bytes.
//
// Datagrams have no end. So that the carrier is free for the next visitor, the
// stream ends in order when its connection fails or is closed, when the peer's has
// ended, or when nothing has moved for a time.
type Datagrams struct {
	net.Conn
	// rest is what Read has yet to return of buf. They belong to the reader.
	rest []byte
	buf  *datagramBuffer
	// part is the beginning of a datagram. It belongs to the writer.
	part []byte

	idle time.Duration

	mu    sync.Mutex
	timer *time.Timer // guarded by mu; nil before the first datagram
	cause error       // guarded by mu
}

// NewDatagrams makes one that may be silent for idle after each datagram; zero or
// less means for ever. It uses the connection only when it is used itself.
func NewDatagrams(conn net.Conn, idle time.Duration) *Datagrams {
	return &Datagrams{Conn: conn, idle: idle}
}

// Cause returns what the connection has failed with, nil if it was closed or is good.
func (d *Datagrams) Cause() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.cause
}

// failed notes what a connection ends with, and ends it.
func (d *Datagrams) failed(err error) {
	d.mu.Lock()
	if d.cause == nil && !errors.Is(err, net.ErrClosed) {
		d.cause = err
	}
	d.mu.Unlock()
	_ = d.Close()
}

// moved is told of each datagram.
func (d *Datagrams) moved() {
	if d.idle <= 0 {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case d.timer == nil:
		d.timer = time.AfterFunc(d.idle, func() { _ = d.Conn.Close() }) // which Read finds out
	case d.timer.Stop(): // else the connection has ended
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

// CloseWrite says that the peer's connection has ended; so does this one.
func (d *Datagrams) CloseWrite() error { return d.Close() }

// Await waits until there is a datagram or the end, which Read tells.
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
		d.failed(err)
	}
	return nil
}

// Read returns the next bytes of what the peer is to get.
func (d *Datagrams) Read(b []byte) (int, error) {
	if len(d.rest) == 0 {
		buf := datagramBuffers.Get().(*datagramBuffer)
		n, err := d.Conn.Read(buf[2:])
		if err != nil {
			datagramBuffers.Put(buf)
			if errors.Is(err, os.ErrDeadlineExceeded) {
				return 0, err
			}
			d.failed(err)
			return 0, io.EOF
		}
		d.moved()
		binary.BigEndian.PutUint16(buf[:], uint16(n))
		d.buf, d.rest = buf, buf[:2+n]
	}
	n := copy(b, d.rest)
	if d.rest = d.rest[n:]; len(d.rest) == 0 {
		datagramBuffers.Put(d.buf)
		d.buf = nil
	}
	return n, nil
}

// Write takes bytes of what the peer has read. It never fails: what does not reach
// the application is lost, as any datagram may be, and Read tells of the end.
func (d *Datagrams) Write(b []byte) (int, error) {
	taken := len(b)
	for len(b) > 0 {
		if len(d.part) == 0 {
			if whole, rest := cutDatagram(b); whole != nil {
				d.send(whole)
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
		if whole, _ := cutDatagram(d.part); whole != nil {
			d.send(whole)
			d.part = nil
		}
	}
	return taken, nil
}

// cutDatagram returns the first datagram of b, if it is whole, and what follows.
func cutDatagram(b []byte) (whole, rest []byte) {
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
	d.moved()
	// One that is too large for the way is lost.
	if _, err := d.Conn.Write(b); err != nil && !errors.Is(err, sockerr.MessageTooLong) {
		d.failed(err)
	}
}
