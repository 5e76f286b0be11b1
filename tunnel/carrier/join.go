package carrier

import (
	"context"
	"io"
	"net"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/ticket"
)

// ReasonRelay: a relay does not join the client with its node.
const ReasonRelay = "RELAY_REFUSED"

// Join has a relay join a fresh connection to it with the other side, and waits for
// that as long as ctx lasts. After an error the connection is closed.
func Join(ctx context.Context, conn net.Conn, use ticket.Use, relayTicket []byte) error {
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	err := join(conn, use, relayTicket)
	if !stop() && err == nil {
		err = context.Cause(ctx)
	}
	if err != nil {
		conn.Close()
	}
	return err
}

func join(conn net.Conn, use ticket.Use, relayTicket []byte) error {
	if _, err := conn.Write(ticket.Preamble(use, relayTicket)); err != nil {
		return err
	}
	var answer [1]byte
	if _, err := io.ReadFull(conn, answer[:]); err != nil {
		return err
	}
	if s := ticket.Status(answer[0]); s != ticket.Joined {
		return errs.New(codes.Unavailable, ReasonRelay, "relay %s: %s", conn.RemoteAddr(), s)
	}
	return nil
}
