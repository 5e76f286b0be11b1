package kubeaccess

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/moby/spdystream/spdy"
	corev1 "k8s.io/api/core/v1"
)

// A forwarded connection consists of two streams. Clients use odd IDs.
const (
	errorStream spdy.StreamId = 1
	dataStream  spdy.StreamId = 3
)

const (
	// frameSize is the largest payload sent, in bytes. It matches the copy buffers of
	// the API server and the kubelet.
	frameSize       = 32 << 10
	frameHeaderSize = 8
	// linger is how long Close waits for the last frame to be sent.
	linger = 100 * time.Millisecond
)

// A conn is the only connection of a port-forward. Two goroutines copy between the tunnel and
// a synchronous pipe, which provides deadlines and backpressure.
type conn struct {
	net.Conn          // the caller's end of the pipe
	inner    net.Conn // the goroutines' end

	target forwardTarget
	tunnel *tunnel
	out    *bufio.Writer // makes each frame a single write
	framer *spdy.Framer

	ended context.Context // its cause is the result of further reads
	end   context.CancelCauseFunc
	wg    sync.WaitGroup
}

// connect opens a connection on t, which it takes over. It does not wait for the runtime to
// accept the streams: acceptance does not show that the port is open, and the runtime handles a stream's
// frames in order. A refusal is reported by the first Read.
func connect(t *tunnel, target forwardTarget) (net.Conn, error) {
	if t.proxied != nil {
		return t.proxied, nil
	}
	c := &conn{target: target, tunnel: t, out: bufio.NewWriterSize(t, frameHeaderSize+frameSize)}
	var err error
	c.framer, err = spdy.NewFramer(c.out, t)
	if err != nil {
		return nil, errors.Join(err, t.Close())
	}
	c.Conn, c.inner = net.Pipe()
	c.ended, c.end = context.WithCancelCause(context.Background())
	c.wg.Go(func() { c.fail(c.receive()) })
	c.wg.Go(func() {
		c.send()
		_ = t.Close()
	})
	return c, nil
}

// send opens the streams and copies the caller's data.
func (c *conn) send() {
	err := c.writeFrames(c.openFrame(errorStream, corev1.StreamTypeError), c.openFrame(dataStream, corev1.StreamTypeData))
	for buf := make([]byte, frameSize); err == nil; {
		n, readErr := c.inner.Read(buf)
		if readErr != nil {
			_ = c.writeFrames(&spdy.DataFrame{StreamId: dataStream, Flags: spdy.DataFlagFin})
			return
		}
		err = c.writeFrames(&spdy.DataFrame{StreamId: dataStream, Data: buf[:n]})
	}
	c.fail(c.lostError(err))
}

// fail ends the caller's reads and writes with err.
func (c *conn) fail(err error) {
	c.end(err)
	_ = c.inner.Close()
}

// lostError does not wrap cause, which may be io.EOF and pass for an orderly end.
func (c *conn) lostError(cause error) error {
	return podError(c.target, errors.New("connection lost: "+cause.Error()))
}

func (c *conn) openFrame(id spdy.StreamId, kind string) spdy.Frame {
	return &spdy.SynStreamFrame{StreamId: id, Headers: http.Header{
		corev1.StreamType: {kind}, corev1.PortHeader: {c.target.Port}, corev1.PortForwardRequestIDHeader: {"0"},
	}}
}

func (c *conn) writeFrames(frames ...spdy.Frame) error {
	for _, frame := range frames {
		if err := c.framer.WriteFrame(frame); err != nil {
			return err
		}
	}
	return c.out.Flush()
}

// receive copies the pod's data and returns the reason why it ended.
func (c *conn) receive() error {
	for {
		frame, err := c.framer.ReadFrame()
		if err != nil {
			return c.lostError(err)
		}
		switch frame := frame.(type) {
		case *spdy.DataFrame:
			if err := c.deliver(frame); err != nil {
				return err
			}
		case *spdy.RstStreamFrame, *spdy.GoAwayFrame:
			return podError(c.target, errors.New("connection reset"))
		}
	}
}

func (c *conn) deliver(frame *spdy.DataFrame) error {
	if len(frame.Data) > 0 {
		if frame.StreamId != dataStream {
			return podError(c.target, runtimeError(string(frame.Data)))
		}
		if _, err := c.inner.Write(frame.Data); err != nil {
			return net.ErrClosed
		}
	}
	if frame.StreamId == dataStream && frame.Flags&spdy.DataFlagFin != 0 {
		return io.EOF
	}
	return nil
}

func (c *conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if err != nil && c.ended.Err() != nil {
		err = context.Cause(c.ended)
	}
	return n, err
}

func (c *conn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	if err == nil {
		return n, nil
	}
	if cause := context.Cause(c.ended); cause != nil && !errors.Is(cause, io.EOF) {
		err = cause
	}
	return n, err
}

func (c *conn) Close() error {
	c.end(net.ErrClosed)
	err := c.Conn.Close()
	defer time.AfterFunc(linger, func() { _ = c.tunnel.socket.Close() }).Stop()
	c.wg.Wait()
	return err
}

func (c *conn) LocalAddr() net.Addr  { return c.tunnel.socket.LocalAddr() }
func (c *conn) RemoteAddr() net.Addr { return c.tunnel.socket.RemoteAddr() }
