//go:build linux

package takeover

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/lazyregexp"
	"trivet/internal/timing/retry"
)

const (
	// lastRequestLine begins the request that ends the server's part of a connection. It is safe, has
	// no body in either direction, and asks for a close.
	lastRequestLine = "HEAD /.trivet HTTP/1.0\r\n"
	// continueSize is the length of the response "100 Continue".
	continueSize = len("HTTP/1.1 100 Continue\r\n\r\n")
	// controlTimeout is how long a server may take to answer on a new connection. One that serves a
	// connection at a time never does.
	controlTimeout = 5 * time.Second
	// maxAnswer bounds that answer in bytes, and answerSlack is how much longer its repetition may be.
	maxAnswer, answerSlack = 16 << 10, 1 << 10
	// deliveryTimeout is how long a segment may take through the loopback device.
	deliveryTimeout = 100 * time.Millisecond
	// drainTimeout is the time after which a Linux caller stops retransmitting.
	drainTimeout = 15 * time.Minute
	// minPoll and maxPoll bound the pause between two looks at a socket.
	minPoll, maxPoll = 200 * time.Microsecond, 20 * time.Millisecond
)

var (
	errNotDelivered = errors.New("the pod's firewall drops the node's segments")
	errUnclear      = errors.New("the application's last response cannot be told from its answer to the node")
)

// ErrReset is in the error of a takeover that has failed too late to leave the connection with its server.
var ErrReset = errors.New("the connection is reset")

var statusLine = lazyregexp.New(`^HTTP/1\.[01] \d{3}\b`)

// A Server gives access to the server of a held request.
type Server struct {
	// Dup returns a new descriptor of the server's socket, or os.ErrClosed once the server has closed it.
	Dup func() (int, error)
	// Reset resets that socket's connection.
	Reset func() error
	// Dial opens another connection to the server.
	Dial func(context.Context) (net.Conn, error)
}

// A drainedSocket is a server's socket that has received the last request.
type drainedSocket struct {
	Socket
	server Server
	// asked is the length of that request, which has taken the place of as many held bytes.
	asked int
	// queued is the length of the send queue in repair mode, and owed the part of it that is the caller's.
	queued int
	owed   []byte
}

// isClosed reports whether a server has closed its own descriptor. dup is [Server.Dup].
func isClosed(dup func() (int, error)) bool {
	fd, err := dup()
	if err == nil {
		Socket(fd).Close()
	}
	return errors.Is(err, os.ErrClosed)
}

// reset ends the connection, and discards the output.
func (d *drainedSocket) reset() {
	_, _ = d.leaveRepair(), d.disconnect()
	d.Close()
}

// Drain waits until the server has answered all requests before the held one, and has let go of the
// connection. [Hold.Move] must follow. The error is ErrBusy if only this request cannot be taken.
func (h *Hold) Drain(ctx context.Context, server Server) (err error) {
	request := []byte(lastRequestLine + "\r\n")
	if host := h.head.Get("host"); host != nil {
		request = fmt.Appendf(nil, "%sHost: %s\r\n\r\n", lastRequestLine, host)
	}
	fd, err := server.Dup()
	if err != nil {
		return err
	}
	d := &drainedSocket{Socket: Socket(fd), server: server, asked: len(request)}
	control, err := h.ask(ctx, d, request)
	if err != nil {
		d.Close()
		return err
	}
	h.drained = d
	defer markReset(&err)
	ctx, cancel := context.WithTimeout(ctx, drainTimeout)
	defer cancel()
	if err := h.awaitClose(ctx, len(control)+answerSlack); err != nil {
		return err
	}
	output, err := d.freeze()
	if err != nil {
		return err
	}
	d.owed, err = cutAnswer(output, control)
	if errors.Is(err, os.ErrClosed) {
		// The server has ended the connection before it came to the request, so all of its output is the caller's.
		h.drained = nil
		_, _ = d.leaveRepair(), unix.Shutdown(int(d.Socket), unix.SHUT_WR)
		h.openWindow(d, h.w.lookup(h.first.Cookie).Window)
		d.Close()
	}
	return err
}

func markReset(err *error) {
	if *err != nil {
		*err = fmt.Errorf("%w: %w", ErrReset, *err)
	}
}

// ask sends request to the server on a new connection, and then in place of the held request. It
// returns the answer to the first. After an error, the server's socket has received nothing.
func (h *Hold) ask(ctx context.Context, d *drainedSocket, request []byte) (control []byte, _ error) {
	before, err := d.state()
	// The socket will acknowledge the request, and must not acknowledge more than the caller has sent.
	if err != nil || len(request) > len(h.start) || !h.mayStartRequest(before) {
		return nil, errors.Join(err, ErrBusy)
	}
	if err := h.prepareTwin(d.Socket); err != nil {
		return nil, err
	}
	control, err = askControl(ctx, d.server, request)
	if err != nil {
		return nil, fmt.Errorf("ask the application for HEAD /.trivet: %w", err)
	}
	if err := h.makePermanent(d.Socket); err != nil {
		return nil, err
	}
	cookie := h.first.Cookie
	// TCP lets a window shrink only in a segment with a later sequence number.
	ack := h.w.lookup(cookie).Ack
	h.send(1, ack, 0, nil)
	now, err := d.awaitZeroWindow(ctx)
	if err != nil || now.Bytes_received != before.Bytes_received || now.State != unix.BPF_TCP_ESTABLISHED {
		h.openWindow(d, h.w.lookup(cookie).Window)
		return nil, errors.Join(err, ErrBusy)
	}
	h.send(0, ack, 0, request)
	return control, nil
}

// mayStartRequest reports whether the state of the socket allows a request to start at the held byte.
// The alternative is that the server is waiting for a body.
func (h *Hold) mayStartRequest(st state) bool {
	answered := h.first.has(flagAnswered) && st.hasSentLast() && st.progress().Sent > uint64(continueSize)
	return h.Certain || st.Bytes_received == 0 || answered
}

// askControl returns the server's whole output after request, on a connection that carries nothing else.
func askControl(ctx context.Context, server Server, request []byte) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, controlTimeout)
	defer cancel()
	conn, err := server.Dial(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Now()) })()
	if _, err := conn.Write(request); err != nil {
		return nil, err
	}
	answer, err := io.ReadAll(io.LimitReader(conn, maxAnswer))
	_, response := cutLastResponse(answer)
	if err == nil && (len(answer) == maxAnswer || len(answer) == 0 || response.size != len(answer)) {
		err = errors.New("the answer is not one short HTTP response")
	}
	return answer, err
}

func (d *drainedSocket) awaitZeroWindow(ctx context.Context) (state, error) {
	ctx, cancel := context.WithTimeout(ctx, deliveryTimeout)
	defer cancel()
	for {
		st, err := d.state()
		if err != nil || st.Snd_wnd == 0 {
			return st, err
		}
		if retry.Sleep(ctx, minPoll) != nil {
			return st, errNotDelivered
		}
	}
}

// openWindow passes on the caller's acknowledgment, with a window in the caller's units.
func (h *Hold) openWindow(d *drainedSocket, window uint32) {
	h.send(d.asked, h.w.lookup(h.first.Cookie).Ack, window, nil)
}

// awaitClose waits until the server writes no more, and no output is in flight. Meanwhile it lets
// the socket send all output but the last kept bytes, among which the answer may be.
func (h *Hold) awaitClose(ctx context.Context, kept int) error {
	d := h.drained
	var passed uint32
	for idle := 0; ; idle++ {
		if ack := h.w.lookup(h.first.Cookie).Ack; ack != passed {
			h.send(d.asked, ack, 0, nil)
			idle, passed = 0, ack
		}
		closed := isClosed(d.server.Dup)
		st, err := d.state()
		switch {
		case err != nil:
			return err
		case st.State == unix.BPF_TCP_CLOSE:
			return os.ErrClosed // the caller has reset it
		case st.Unacked > 0:
			// The next window is counted from the end of this one.
		case closed || st.State != unix.BPF_TCP_ESTABLISHED:
			return nil
		case int(st.Notsent_bytes) > kept:
			h.openWindow(d, min((st.Notsent_bytes-uint32(kept))>>st.sendScale(), h.w.lookup(h.first.Cookie).Window))
		}
		if err := retry.Sleep(ctx, retry.Delay(minPoll, maxPoll, idle/8)); err != nil {
			return err
		}
	}
}

// freeze puts the socket in repair mode, and returns the output that it has not delivered.
func (d *drainedSocket) freeze() ([]byte, error) {
	size, err := unix.IoctlGetInt(int(d.Socket), unix.SIOCOUTQ)
	if err := errors.Join(err, d.set(unix.TCP_REPAIR, unix.TCP_REPAIR_ON), d.set(unix.TCP_REPAIR_QUEUE, sendQueue)); err != nil {
		return nil, fmt.Errorf("enter repair mode: %w", err)
	}
	d.queued = size
	output := make([]byte, size+1)
	n, _, err := unix.Recvfrom(int(d.Socket), output, unix.MSG_PEEK|unix.MSG_DONTWAIT)
	return output[:max(n, 0)], os.NewSyscallError("read send queue", err)
}

// A responseShape is what stays the same when a server answers a request again. The fields have dates and IDs.
type responseShape struct {
	statusLine string
	bodySize   int
}

// A lastResponse describes the response at the end of some output. It is zero if there is none.
type lastResponse struct {
	responseShape
	size int
}

func cutLastResponse(output []byte) (before []byte, r lastResponse) {
	at := len(output)
	for {
		at = bytes.LastIndex(output[:at], []byte("HTTP/1."))
		if at < 0 {
			return output, r
		}
		// A field such as Via can name the protocol too.
		line, _, _ := bytes.Cut(output[at:], []byte("\r\n"))
		_, body, hasEnd := bytes.Cut(output[at:], []byte("\r\n\r\n"))
		if hasEnd && statusLine.Match(line) {
			return output[:at], lastResponse{responseShape{string(line), len(body)}, len(output) - at}
		}
	}
}

// cutAnswer removes the answer to the last request from the end of a server's output, and returns the
// rest. control is the same answer from another connection. The error is os.ErrClosed if the output has none.
func cutAnswer(output, control []byte) (owed []byte, _ error) {
	_, want := cutLastResponse(control)
	switch owed, got := cutLastResponse(output); {
	case got.responseShape == want.responseShape:
		return owed, nil
	case got.size == 0, want.bodySize == 0 && got.bodySize > 0:
		return nil, os.ErrClosed // this server sends no body after HEAD
	}
	return nil, errUnclear
}
