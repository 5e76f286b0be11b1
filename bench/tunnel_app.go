//go:build linux

package bench

import (
	"errors"
	"fmt"
	"io"
	"net"
	"sync/atomic"
	"time"
)

// Each connection to the application starts with a mode byte and the stream's
// number. The application acknowledges by echoing the mode.
const (
	modeEcho  = 'e' // echo the input
	modeSink  = 's' // count and discard the input
	modeFlood = 'f' // send as fast as possible
	// modeLeanFlood is modeFlood with a socket buffer of leanBuffer. Callers, tunnel and application share one
	// kernel here, whose memory for TCP hundreds of default buffers would use up.
	modeLeanFlood = 'l'
)

const (
	// maxStreams is the number of streams that can be counted separately.
	maxStreams = 64
	// writeSize and readSize are the buffer sizes for bulk transfers.
	writeSize, readSize = 128 << 10, 256 << 10
	leanBuffer          = 64 << 10
	// connTimeout bounds the lifetime of a connection.
	connTimeout = 2 * time.Minute
)

// application is the TCP server behind the client end of every tunnel.
type application struct {
	ln net.Listener
	// received counts the bytes that have arrived at the far end of each stream.
	received [maxStreams]atomic.Uint64
	// sent counts the bytes that the application has written to each stream.
	sent [maxStreams]atomic.Uint64
}

func newApp(host netHost) (*application, error) {
	ln, err := host.listen()
	if err != nil {
		return nil, fmt.Errorf("start the application: %w", err)
	}
	a := &application{ln: ln}
	go func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				if errors.Is(err, net.ErrClosed) {
					return
				}
				continue
			}
			go a.serve(conn.(*net.TCPConn))
		}
	}()
	return a, nil
}

func (a *application) address() string { return a.ln.Addr().String() }

func (a *application) close() error { return a.ln.Close() }

// serve handles one connection. Errors are left for the peer to detect.
func (a *application) serve(conn *net.TCPConn) {
	defer conn.Close()
	var header [2]byte
	if _, err := io.ReadFull(conn, header[:]); err != nil {
		return
	}
	if _, err := conn.Write(header[:1]); err != nil {
		return
	}
	switch header[0] {
	case modeEcho:
		echo(conn)
	case modeSink:
		drain(conn, &a.received[header[1]%maxStreams])
	case modeLeanFlood:
		_ = conn.SetWriteBuffer(leanBuffer)
		fallthrough
	case modeFlood:
		gone := make(chan struct{})
		go func() {
			defer close(gone)
			_, _ = io.Copy(io.Discard, conn)
		}()
		flood(conn, &a.sent[header[1]%maxStreams], gone)
	}
}

// echo avoids io.Copy, which would splice, so that the application costs the same
// for every subject.
func echo(conn net.Conn) {
	buf := make([]byte, 8<<10)
	for {
		n, err := conn.Read(buf)
		if err != nil {
			return
		}
		if _, err := conn.Write(buf[:n]); err != nil {
			return
		}
	}
}

// drain reads conn to the end, adding the bytes read to n.
func drain(conn net.Conn, n *atomic.Uint64) {
	buf := make([]byte, readSize)
	for {
		k, err := conn.Read(buf)
		n.Add(uint64(k))
		if err != nil {
			return
		}
	}
}

// flood writes until stop is closed or a write fails, adding the bytes written to n.
func flood(conn net.Conn, n *atomic.Uint64, stop <-chan struct{}) {
	buf := make([]byte, writeSize)
	for {
		select {
		case <-stop:
			return
		default:
		}
		k, err := conn.Write(buf)
		n.Add(uint64(k))
		if err != nil {
			return
		}
	}
}

// openStream connects to a tunnel or the application and completes the handshake.
func (p netHost) openStream(address string, mode byte, number int) (*net.TCPConn, error) {
	conn, err := p.dial(address)
	if err != nil {
		return nil, err
	}
	err = conn.SetDeadline(time.Now().Add(connTimeout))
	if err == nil {
		_, err = conn.Write([]byte{mode, byte(number)})
	}
	reply := make([]byte, 1)
	if err == nil {
		_, err = io.ReadFull(conn, reply)
	}
	if err == nil && reply[0] != mode {
		err = fmt.Errorf("handshake reply is %q, want %q", reply, mode)
	}
	if err != nil {
		conn.Close()
		return nil, fmt.Errorf("open stream to %s: %w", address, err)
	}
	return conn, nil
}
