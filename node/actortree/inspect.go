//go:build linux

// Package actortree serves the supervision trees of a node's processes for
// `trivet admin actors --node`, and their Go profiles.
//
// Each process attaches its tree to the supervisor with [NewSystem]. The traffic
// process, which is the only one that is always enabled, runs [Serve].
package actortree

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/reflection"
	"google.golang.org/grpc/status"

	"trivet/internal/actor"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
	"trivet/internal/errs"
	"trivet/internal/rpc/recovery"
	"trivet/node/ipc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/tunnel/streamrpc"
)

// Limits on the concurrent calls of a connection, and on each request.
const maxStreams, maxRequestBytes = 4, 64 << 10

// Serve serves the NodeInspector API on ln until ctx is done.
func Serve(ctx context.Context, ln net.Listener, certs *pki.Source, supervisor *ipc.Client, logger *slog.Logger) error {
	ln = streamrpc.NewListener(ln, certs, rpcroles.Debuggers, logger)
	options := append(streamrpc.Limits(maxStreams, maxRequestBytes), recovery.Creds(streamrpc.Credentials()), grpc.WaitForHandlers(true))
	server := recovery.NewServer(append(options, streamrpc.Authorize()...)...)
	operatorsvc.RegisterNodeInspectorServer(server, &service{supervisor: supervisor})
	reflection.Register(server)
	defer server.Stop()
	stop := context.AfterFunc(ctx, server.Stop)
	defer stop()
	if err := server.Serve(ln); err != nil && ctx.Err() == nil {
		return fmt.Errorf("serve node inspector: %w", err)
	}
	return nil
}

type service struct {
	operatorsvc.UnimplementedNodeInspectorServer
	supervisor *ipc.Client
}

func (s *service) GetNodeActors(ctx context.Context, _ *operatorv1.GetNodeActorsRequest) (*operatorv1.GetNodeActorsResponse, error) {
	processes, err := s.supervisor.Processes(ctx)
	if err != nil {
		return nil, status.Errorf(codes.Unavailable, "query node supervisor: %v", err)
	}
	resp := new(operatorv1.GetNodeActorsResponse)
	for _, p := range processes {
		out := &operatorv1.NodeProcess{Name: p.Name, Pid: int32(p.PID), State: p.State, Restarts: uint64(p.Restarts), LastExit: p.LastExit}
		out.Root, err = decodeTree(p)
		if err != nil {
			out.Error = err.Error()
		}
		resp.Processes = append(resp.Processes, out)
	}
	return resp, nil
}

func decodeTree(p ipc.Process) (*operatorv1.Actor, error) {
	switch {
	case p.PID == 0:
		return nil, errors.New("process is not running")
	case p.Error != "":
		return nil, fmt.Errorf("process did not respond: %s", p.Error)
	}
	var root *actor.Snapshot
	if err := json.Unmarshal(p.Snapshot, &root); err != nil {
		return nil, fmt.Errorf("decode actor tree: %w", err)
	}
	if root == nil {
		return nil, errors.New("process has not started its actors yet")
	}
	return actor.EncodeSnapshot(*root), nil
}

func (s *service) ProfileProcess(
	ctx context.Context, req *operatorv1.ProfileProcessRequest,
) (*operatorv1.ProfileProcessResponse, error) {
	resp, err := s.supervisor.ProfileProcess(ctx, req)
	return resp, errs.Status(err)
}
