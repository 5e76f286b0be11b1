package plaingrpc

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/internal/auth/pki"
	"trivet/proto/telepresence/manager"
	"trivet/tunnel/upstream"
)

// messageBytes is the most data in one message. With its headers, the message has 32 KiB. For
// anything larger, grpc-go would clear a buffer of 1 MiB.
const messageBytes = 32<<10 - 10

// readBuffers holds the payloads of messages. Send has encoded a message by the time it returns.
var readBuffers = sync.Pool{New: func() any { return new([1 + messageBytes]byte) }}

type tunnelStream = grpc.BidiStreamingClient[manager.TunnelMessage, manager.TunnelMessage]

// dial returns a channel with the certificate in the directory dir, or without TLS if dir is empty.
func dial(address, dir string, options ...grpc.DialOption) (*grpc.ClientConn, error) {
	creds := insecure.NewCredentials()
	if dir != "" {
		source, err := pki.OpenSource(dir)
		if err != nil {
			return nil, err
		}
		creds = credentials.NewTLS(pki.ClientConfig(source, pki.Policy{ALPN: []string{"h2"}}))
	}
	return grpc.NewClient("passthrough:///"+address, append(options, grpc.WithTransportCredentials(creds))...)
}

// A tunneler is a client of the manager or of an agent.
type tunneler interface {
	Tunnel(context.Context, ...grpc.CallOption) (tunnelStream, error)
}

// openTunnel starts a tunnel, and does not wait for the server's answer.
func openTunnel(ctx context.Context, server tunneler, info upstream.StreamInfo) (tunnelStream, error) {
	first, err := upstream.NewStreamInfo(info)
	if err != nil {
		return nil, err
	}
	stream, err := server.Tunnel(ctx)
	if err != nil {
		return nil, err
	}
	return stream, stream.Send(first)
}

// pipe copies between a tunnel and a connection until the tunnel ends. The caller then closes both.
func pipe(stream tunnelStream, conn *net.TCPConn) error {
	go func() {
		buf := readBuffers.Get().(*[1 + messageBytes]byte)
		defer readBuffers.Put(buf)
		buf[0] = byte(upstream.CodeNormal)
		for {
			n, err := conn.Read(buf[1:])
			if err != nil || stream.Send(&manager.TunnelMessage{Payload: buf[:1+n]}) != nil {
				_ = stream.CloseSend() // it never fails
				return
			}
		}
	}()
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		frame, err := upstream.ParseFrame(m.GetPayload())
		switch {
		case err != nil:
		case frame.Code == upstream.CodeNormal:
			_, err = conn.Write(frame.Body)
		case frame.Code == upstream.CodeCloseSend:
			err = conn.CloseWrite()
		case frame.Code == upstream.CodeDisconnect:
			return nil
		}
		if err != nil {
			return err
		}
	}
}
