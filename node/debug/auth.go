//go:build linux

package debug

import (
	"context"
	"net"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
	"trivet/internal/errs"
)

// authorize accepts a TLS caller with one of roles, or a local plaintext caller. It
// returns the caller's identity or address even on error, for the audit log.
func authorize(ctx context.Context, method string, roles []pki.Role) (string, error) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return "unknown", errs.Errorf(codes.Unauthenticated, "peer address is unknown")
	}
	info, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok {
		if !isLocal(p.Addr) {
			return p.Addr.String(), errs.Errorf(codes.Unauthenticated,
				"remote caller %s presented no certificate", p.Addr).WithHint("connect with `trivet debug proxy --node NODE SOCKET`")
		}
		return "local " + p.Addr.String(), nil
	}
	id, err := pki.PeerID(info.State)
	if err != nil {
		return p.Addr.String(), err
	}
	if !slices.Contains(roles, id.Role) {
		return id.String(), rpcroles.Denial(id, method, roles)
	}
	return id.String(), nil
}

// isPlaintext reports whether the caller uses the plaintext listener, as Metropolis's
// dbg does.
func isPlaintext(ctx context.Context) bool {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return false
	}
	_, hasTLS := p.AuthInfo.(credentials.TLSInfo)
	return !hasTLS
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
func authorizeReflection(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if _, ok := srv.(*Service); !ok {
		if _, err := authorize(stream.Context(), info.FullMethod, rpcroles.Debuggers); err != nil {
			return errs.Status(err)
		}
	}
	return handler(srv, stream)
}
