package upstream

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// If the two ends of a tunnel are on different servers, every byte takes a hop between those. A
// client cannot be told where to connect, but trivet's own node can. This metadata extends
// Manager.Tunnel for it; other peers never send it, and are never redirected.
const (
	// metaRedirectFor is in the request. Its value is the client's session, if the node knows it.
	metaRedirectFor = "trivet-redirect-for"
	// metaRedirectTo is in the trailer of a call that ends before StreamOK. Its value is a server's name.
	metaRedirectTo = "trivet-redirect-to"
)

// A RedirectError says that the other end of a tunnel is on another server. Nothing has been done, so
// the opener can open the tunnel again: there, or on any server without [AllowRedirect].
type RedirectError struct {
	// Server is the name in that server's certificate.
	Server string
}

func (e *RedirectError) Error() string { return "the other end of the tunnel is on server " + e.Server }

// AllowRedirect returns a context with which [Connect] may fail with a [*RedirectError]. client is the
// session that gets an inbound connection, and is empty if the tunnel answers a dial request.
func AllowRedirect(ctx context.Context, client string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, metaRedirectFor, client)
}

// RedirectAllowed returns the argument of [AllowRedirect] to the handler of the call, and whether it was called.
func RedirectAllowed(ctx context.Context) (client string, ok bool) {
	values := metadata.ValueFromIncomingContext(ctx, metaRedirectFor)
	if len(values) == 0 {
		return "", false
	}
	return values[0], true
}

// Redirect sends the opener to the server with the given name. The handler must then return nil, without having sent StreamOK.
func Redirect(s grpc.ServerStream, server string) {
	s.SetTrailer(metadata.Pairs(metaRedirectTo, server))
}

// readRedirect returns the redirect with which the server has ended s, or nil.
func readRedirect(s grpc.ClientStream) error {
	if servers := s.Trailer().Get(metaRedirectTo); len(servers) > 0 {
		return &RedirectError{Server: servers[0]}
	}
	return nil
}
