package peersim

import (
	"context"
	"errors"
	"fmt"
	"io"

	"google.golang.org/grpc"

	"trivet/proto/telepresence/manager"
)

// Tunnel is one end of a tunnel, after the handshake. One goroutine may send
// while another receives.
type Tunnel struct {
	stream grpc.BidiStreamingClient[manager.TunnelMessage, manager.TunnelMessage]
	cancel context.CancelFunc
	// Peer is the protocol version from the StreamOK frame.
	Peer []byte
}

// Tunneler is a manager or agent client that can open tunnels.
type Tunneler interface {
	Tunnel(ctx context.Context, opts ...grpc.CallOption) (grpc.BidiStreamingClient[manager.TunnelMessage, manager.TunnelMessage], error)
}

// OpenTunnel opens a tunnel and completes the handshake. The tunnel lasts until ctx
// is done or Close is called. For an inbound connection, an agent passes the
// client's session ID as client; otherwise it is empty.
func OpenTunnel(ctx context.Context, m Tunneler, info Info, client string) (*Tunnel, error) {
	ctx, cancel := context.WithCancel(ctx)
	t := &Tunnel{cancel: cancel}
	if err := t.open(ctx, m, info, client); err != nil {
		cancel()
		return nil, err
	}
	return t, nil
}

func (t *Tunnel) open(ctx context.Context, m Tunneler, info Info, client string) (err error) {
	t.stream, err = m.Tunnel(ctx)
	if err != nil {
		return err
	}
	if info.Version == 0 {
		info.Version = tunnelVersion
	}
	// After io.EOF, Recv returns the stream's status.
	if err := t.Send(info.Frame()); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	answer, err := t.Recv()
	if err != nil {
		return err
	}
	if answer.Code != StreamOK {
		return fmt.Errorf("tunnel handshake: got code %d, want %d", answer.Code, StreamOK)
	}
	t.Peer = answer.Body
	if client == "" {
		return nil
	}
	return t.Send(Frame{Session, []byte(client)})
}

// Send sends a frame. If it returns io.EOF, Recv returns the stream's status.
func (t *Tunnel) Send(f Frame) error {
	return t.stream.Send(&manager.TunnelMessage{Payload: f.payload()})
}

// Write sends p as one data frame.
func (t *Tunnel) Write(p []byte) (int, error) {
	if err := t.Send(Frame{Normal, p}); err != nil {
		return 0, err
	}
	return len(p), nil
}

// Recv returns the next frame, or io.EOF at the end of the stream.
func (t *Tunnel) Recv() (Frame, error) {
	msg, err := t.stream.Recv()
	if err != nil {
		return Frame{}, err
	}
	return parseFrame(msg.GetPayload())
}

// RecvData returns the body of the next data frame, skipping informational frames.
// It returns io.EOF once the other end has half-closed.
func (t *Tunnel) RecvData() ([]byte, error) {
	for {
		f, err := t.Recv()
		if err != nil {
			return nil, err
		}
		switch f.Code {
		case Normal:
			return f.Body, nil
		case CloseSend:
			return nil, io.EOF
		case Disconnect:
			return nil, errors.New("tunnel disconnected")
		case DialReject:
			return nil, errors.New("dial rejected")
		}
	}
}

// CloseSend half-closes the tunnel.
func (t *Tunnel) CloseSend() error { return t.stream.CloseSend() }

// Close ends the tunnel.
func (t *Tunnel) Close() { t.cancel() }

// serve relays data between the tunnel and local, and returns the bytes received
// and sent. Like an upstream endpoint, it closes local fully when the other end
// half-closes.
func (t *Tunnel) serve(local io.ReadWriteCloser) (in, out uint64, err error) {
	sent := make(chan uint64, 1)
	go func() { sent <- t.sendFrom(local) }()
	for {
		data, rerr := t.RecvData()
		if rerr != nil {
			if !errors.Is(rerr, io.EOF) {
				err = rerr
			}
			break
		}
		in += uint64(len(data))
		if _, werr := local.Write(data); werr != nil {
			break
		}
	}
	err = errors.Join(err, local.Close())
	if err != nil {
		t.Close() // unblock a pending write
	}
	return in, <-sent, err
}

// sendFrom copies local into the tunnel until either fails, and returns the bytes sent. It half-closes the tunnel
// when local ends.
func (t *Tunnel) sendFrom(local io.Reader) (sent uint64) {
	buf := make([]byte, 64<<10)
	for {
		n, err := local.Read(buf)
		if n > 0 {
			if _, werr := t.Write(buf[:n]); werr != nil {
				return sent
			}
			sent += uint64(n)
		}
		if err != nil {
			_ = t.CloseSend() // like a failed write, this is not reported
			return sent
		}
	}
}
