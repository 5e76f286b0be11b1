//go:build linux

package grants

import (
	"context"
	"errors"

	"google.golang.org/grpc"

	"trivet/cluster/auth/roles"
	"trivet/internal/auth/rpcroles"
)

// Unary is a grpc.UnaryServerInterceptor. It enforces the server's lease, and confirms the role of a Kubernetes user.
func (a *Authorizer) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if err := a.checkCall(ctx, info.FullMethod); err != nil {
		return nil, err
	}
	return next(ctx, req)
}

// Stream is like Unary for streams. It also enables Hold.
func (a *Authorizer) Stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if err := a.checkCall(ss.Context(), info.FullMethod); err != nil {
		return err
	}
	s := &heldStream{ServerStream: ss}
	s.ctx, s.cancel = context.WithCancelCause(context.WithValue(ss.Context(), streamKey{}, s))
	defer s.cancel(nil)
	if needsLease(s.ctx, info.FullMethod) {
		defer a.endWithLease(s)()
	}
	if needsRole(s.ctx, info.FullMethod) {
		a.Hold(s.ctx, func(ctx context.Context) error { return a.CheckRole(ctx, Caller(s.ctx)) })
	}
	err := next(srv, s)
	var r revocation
	if errors.As(context.Cause(s.ctx), &r) {
		return r.error
	}
	return err
}

func (a *Authorizer) checkCall(ctx context.Context, method string) error {
	if err := a.checkLease(ctx, method); err != nil {
		return err
	}
	if !needsRole(ctx, method) {
		return nil
	}
	return a.CheckRole(ctx, Caller(ctx))
}

// needsRole reports whether an RPC relies on a role that RBAC granted.
func needsRole(ctx context.Context, method string) bool {
	return rpcroles.Server[method].Scope == rpcroles.ScopeRole && roles.User(ctx) != ""
}

type streamKey struct{}

// A revocation is the cause with which Hold cancels a stream.
type revocation struct{ error }

type heldStream struct {
	grpc.ServerStream
	ctx    context.Context
	cancel context.CancelCauseFunc
}

func (s *heldStream) Context() context.Context { return s.ctx }
