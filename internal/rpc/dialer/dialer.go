// Package dialer opens connections to the servers and nodes of a cluster, directly
// or through a proxy.
package dialer

import (
	"context"
	"net"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// UpgradeProtocol is the token of the HTTP/1.1 upgrade (RFC 9110, section 7.8) by which a client
// reaches a server's main port through a reverse proxy. The connection then starts like a new one.
const UpgradeProtocol = "trivet"

// A Dialer opens the connections for RPCs, carriers, enrollment and health checks.
// It must be safe for concurrent use.
type Dialer interface {
	// Dial connects to a host:port address. ctx does not affect the connection once
	// Dial has returned.
	Dial(ctx context.Context, address string) (net.Conn, error)
}

// Func adapts a function to the [Dialer] interface.
type Func func(ctx context.Context, address string) (net.Conn, error)

// Dial calls f.
func (f Func) Dial(ctx context.Context, address string) (net.Conn, error) { return f(ctx, address) }

// TCP is a [Dialer] that connects without a proxy.
type TCP struct{}

// Dial opens a TCP connection.
func (TCP) Dial(ctx context.Context, address string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", address)
}

// ValidateAddress checks that addr has the form host:port.
func ValidateAddress(addr string) error {
	host, port, err := net.SplitHostPort(addr)
	if err != nil || host == "" || port == "" {
		return errs.Errorf(codes.InvalidArgument, "invalid server address %q", addr).
			WithHint("use host:port, for example 10.0.0.1:7400")
	}
	return nil
}
