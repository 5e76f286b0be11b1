//go:build linux

package listener

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc"

	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// A Gate is an Interceptor that rejects RPCs while any of its functions returns an
// error. Server-to-server and diagnostic RPCs always pass, because they are needed
// to repair the server.
type Gate []func() error

// ungated lists the method prefixes that bypass a Gate.
var ungated = []string{
	"/grpc.health.",
	"/grpc.reflection.",
	"/trivet.peer.v1.Peer/",
	operatorsvc.Operator_Status_FullMethodName,
	operatorsvc.Operator_Diagnose_FullMethodName,
	operatorsvc.Operator_Digest_FullMethodName,
	operatorsvc.Operator_Collect_FullMethodName,
	operatorsvc.Operator_TransferLeadership_FullMethodName,
}

func (g Gate) check(method string) error {
	matches := func(prefix string) bool { return strings.HasPrefix(method, prefix) }
	for _, condition := range g {
		if err := condition(); err != nil && !slices.ContainsFunc(ungated, matches) {
			return err
		}
	}
	return nil
}

// Unary is a grpc.UnaryServerInterceptor.
func (g Gate) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if err := g.check(info.FullMethod); err != nil {
		return nil, err
	}
	return next(ctx, req)
}

// Stream is a grpc.StreamServerInterceptor.
func (g Gate) Stream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if err := g.check(info.FullMethod); err != nil {
		return err
	}
	return next(srv, stream)
}
