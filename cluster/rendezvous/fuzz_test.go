package rendezvous

import (
	"context"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/internal/errs"
	"trivet/proto/trivet/peer/v1/peersvc"
	"trivet/tunnel"
)

// asked is a call of Peer.Relay that has metadata and nothing else: a handler
// that uses more of it has found an end that is not there.
type asked struct {
	peersvc.Peer_RelayServer
	ctx context.Context
}

func (a asked) Context() context.Context { return a.ctx }

// FuzzRelayMetadata: a server that asks for the end of a tunnel is told either
// that the question is malformed or that nobody waits.
func FuzzRelayMetadata(f *testing.F) {
	f.Add("client", []byte("\x0a\x00\x00\x05\x9c\x40\x7f\x00\x00\x01\x1f\x90\x06"), true)
	f.Add("client", make([]byte, 37), true)
	f.Add("", []byte("short"), false)
	x := New(Config{Self: "self"})
	f.Fuzz(func(t *testing.T, session string, id []byte, twice bool) {
		md := metadata.Pairs(MetaSession, session, MetaConnID, string(id))
		if twice {
			md.Append(MetaSession, "another")
			md.Append(MetaConnID, "another")
		}
		want := codes.NotFound
		if parsed, err := tunnel.ParseConnID(id); err != nil || session == "" {
			want = codes.InvalidArgument
		} else if string(parsed.Bytes()) != string(id) {
			t.Errorf("id %x was read as %x", id, parsed.Bytes())
		}
		err := x.ServeRelay(asked{ctx: metadata.NewIncomingContext(t.Context(), md)})
		if errs.Code(err) != want {
			t.Errorf("session %q, id %x: %v, want %s", session, id, err, want)
		}
	})
}
