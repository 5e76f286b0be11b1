package debug

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"trivet/internal/errs"
	"trivet/internal/pki"
)

// listenerTLS is the gRPC transport credentials for a listener that returns TLS
// connections. It exposes the peer certificate to handlers.
type listenerTLS struct{}

// tlsConn is a *tls.Conn or a wrapper around one.
type tlsConn interface {
	net.Conn
	HandshakeContext(context.Context) error
	ConnectionState() tls.ConnectionState
}

func (listenerTLS) ServerHandshake(nc net.Conn) (net.Conn, credentials.AuthInfo, error) {
	tc, ok := nc.(tlsConn)
	if !ok {
		return nil, nil, fmt.Errorf("serve %s: %T is not a TLS connection", nc.RemoteAddr(), nc)
	}
	// gRPC sets the deadline and closes the connection on error.
	if err := tc.HandshakeContext(context.Background()); err != nil {
		return nil, nil, err
	}
	return nc, credentials.TLSInfo{
		State: tc.ConnectionState(), CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity},
	}, nil
}

func (listenerTLS) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("server credentials cannot be used to dial")
}

func (listenerTLS) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}
func (c listenerTLS) Clone() credentials.TransportCredentials { return c }
func (listenerTLS) OverrideServerName(string) error           { return nil }

// authorize accepts a TLS caller with one of roles, or a local plaintext caller. It
// returns the caller's identity or address even on error, for the audit log.
func authorize(ctx context.Context, roles []pki.Role) (string, error) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return "unknown", errs.New(codes.Unauthenticated, ReasonNotLocal, "peer address is unknown")
	}
	info, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok {
		if !isLocal(p.Addr) {
			return p.Addr.String(), errs.New(codes.Unauthenticated, ReasonNotLocal,
				"remote caller %s presented no certificate", p.Addr).WithHint("connect with `trivet debug --node`")
		}
		return "local " + p.Addr.String(), nil
	}
	id, err := pki.PeerID(info.State)
	if err != nil {
		return p.Addr.String(), err
	}
	if !slices.Contains(roles, id.Role) {
		return id.String(), errs.New(codes.PermissionDenied, ReasonRole, "%s may not debug nodes", id).
			WithHint("ask an operator for a debug token: trivet token create --role debug --name %s", id.Name)
	}
	return id.String(), nil
}

// isLocal reports whether a is a loopback or Unix socket address.
func isLocal(a net.Addr) bool {
	switch a := a.(type) {
	case *net.TCPAddr:
		return a.IP.IsLoopback()
	case *net.UnixAddr:
		return true
	}
	return false
}

// authorizeReflection is a stream interceptor that guards server reflection. The
// debug RPCs authorize their own callers, so that denials reach the audit log.
func authorizeReflection(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if _, ok := srv.(*Service); !ok {
		if _, err := authorize(stream.Context(), serviceRoles); err != nil {
			return errs.Status(err)
		}
	}
	return handler(srv, stream)
}
