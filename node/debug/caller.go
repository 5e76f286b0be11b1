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

// certified takes connections of TLS as the listener hands them over, and tells
// handlers who the peer is.
type certified struct{}

// secured is a connection that has done, or will do, a handshake: a *tls.Conn, or
// one around it.
type secured interface {
	net.Conn
	HandshakeContext(context.Context) error
	ConnectionState() tls.ConnectionState
}

func (certified) ServerHandshake(nc net.Conn) (net.Conn, credentials.AuthInfo, error) {
	tc, ok := nc.(secured)
	if !ok {
		return nil, nil, fmt.Errorf("serve %s: a %T has no certificate to show", nc.RemoteAddr(), nc)
	}
	// gRPC has set a deadline, and closes the connection after an error.
	if err := tc.HandshakeContext(context.Background()); err != nil {
		return nil, nil, err
	}
	return nc, credentials.TLSInfo{
		State: tc.ConnectionState(), CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity},
	}, nil
}

func (certified) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("dial: these are credentials of a server")
}

func (certified) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}
func (c certified) Clone() credentials.TransportCredentials { return c }
func (certified) OverrideServerName(string) error           { return nil }

// caller returns who makes a call, as far as that is known, and an error unless it
// has one of the roles or is on this machine.
func caller(ctx context.Context, roles []pki.Role) (string, error) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return "unknown", errs.New(codes.Unauthenticated, ReasonNotLocal, "the connection has no address")
	}
	info, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok {
		if !isLocal(p.Addr) {
			return p.Addr.String(), errs.New(codes.Unauthenticated, ReasonNotLocal,
				"%s is another machine and shows no certificate", p.Addr).WithHint("use trivet debug, which brings a certificate")
		}
		return "local " + p.Addr.String(), nil
	}
	id, err := pki.PeerID(info.State)
	if err != nil {
		return p.Addr.String(), err
	}
	if !slices.Contains(roles, id.Role) {
		return id.String(), errs.New(codes.PermissionDenied, ReasonRole, "%s may not debug nodes", id).
			WithHint("an operator makes a token for a certificate that may: trivet token create --role debug --name %s", id.Name)
	}
	return id.String(), nil
}

// isLocal tells whether an address is on this machine for certain.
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
		if _, err := caller(stream.Context(), keepers); err != nil {
			return errs.Status(err)
		}
	}
	return handler(srv, stream)
}
