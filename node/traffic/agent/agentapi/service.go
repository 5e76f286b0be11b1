package agentapi

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"sync"
	"time"

	"golang.org/x/net/netutil"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/internal/errs"
	"trivet/node/traffic/podnet"
	"trivet/proto/telepresence/agentsvc"
	"trivet/proto/telepresence/manager"
	"trivet/tunnel"
)

// Reasons of refusals.
const (
	// ReasonFull: the agent service of a pod has as much to do as it may.
	ReasonFull = "AGENT_SERVICE_FULL"
	// ReasonStopping: the agent is on its way out.
	ReasonStopping = "AGENT_STOPPING"
)

const (
	// maxConnections bounds the connections to a pod's service; more wait until
	// one ends.
	maxConnections = 1024
	// maxCalls bounds the streams of a connection.
	maxCalls = 4096
	// maxMessage is the largest message taken: published peers send up to a
	// mebibyte of a connection at once.
	maxMessage = 4 << 20
	// A connection whose peer is silent that long is asked for a sign of life,
	// and ended without one.
	pingIdle, pingTimeout = 30 * time.Second, 10 * time.Second
	// minPing is how often peers may ping; published ones do as they like.
	minPing = time.Second
	// admitEvery is how often it is looked whether an open dial stream may stay.
	admitEvery = 30 * time.Second
	// maxLookup bounds a look-up whose caller names no time.
	maxLookup = 4 * time.Second
)

// Config describes the service of a pod.
type Config struct {
	// Network is the pod's.
	Network podnet.Network
	// Version is what the agent says that it is.
	Version string
	// Clients decides who is served.
	Clients *Admitter
	// Dialer makes the connections from the pod; pods may share it.
	Dialer *tunnel.Dialer
	Logger *slog.Logger
}

// Service is the agent service of a pod. Its methods may be called from any
// goroutine.
type Service struct {
	agentsvc.UnimplementedAgentServer
	cfg    Config
	owners owners
	grpc   *grpc.Server

	stop     sync.Once
	stopping chan struct{}
}

// New makes a service that nobody can reach yet.
func New(cfg Config) *Service {
	s := &Service{cfg: cfg, stopping: make(chan struct{})}
	s.grpc = grpc.NewServer(
		grpc.ForceServerCodecV2(tunnel.Codec{}),
		grpc.MaxRecvMsgSize(maxMessage),
		grpc.MaxConcurrentStreams(maxCalls),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: minPing, PermitWithoutStream: true}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: pingIdle, Timeout: pingTimeout}),
		grpc.WaitForHandlers(true),
		grpc.UnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			resp, err := next(ctx, req)
			return resp, errs.Status(err)
		}),
		grpc.StreamInterceptor(func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			return errs.Status(next(srv, ss))
		}),
	)
	agentsvc.RegisterAgentServer(s.grpc, s)
	return s
}

// Serve serves the listener, which it closes, until ctx ends. Then Finish has to
// be called.
func (s *Service) Serve(ctx context.Context, ln net.Listener) error {
	ln = netutil.LimitListener(ln, maxConnections)
	end := context.AfterFunc(ctx, func() {
		s.retire()
		_ = ln.Close() // gRPC closes it too
	})
	defer end()
	err := s.grpc.Serve(ln)
	if ctx.Err() != nil {
		return nil
	}
	return err
}

func (s *Service) retire() { s.stop.Do(func() { close(s.stopping) }) }

// Finish waits until all tunnels have ended; when ctx does, it ends them.
func (s *Service) Finish(ctx context.Context) {
	s.retire()
	stop := context.AfterFunc(ctx, s.grpc.Stop)
	defer stop()
	s.grpc.GracefulStop()
}

// Version tells which agent this is.
func (s *Service) Version(context.Context, *emptypb.Empty) (*manager.VersionInfo2, error) {
	return &manager.VersionInfo2{Name: "trivet", Version: s.cfg.Version}, nil
}

// WatchDial sends a client the requests to dial that are meant for it.
func (s *Service) WatchDial(client *manager.SessionInfo, stream grpc.ServerStreamingServer[manager.DialRequest]) error {
	ctx, id := stream.Context(), client.GetSessionId()
	if err := s.cfg.Clients.Admit(ctx, id, ""); err != nil {
		return err
	}
	d, err := s.owners.open(id)
	if err != nil {
		return err
	}
	defer s.owners.close(id, d)
	// The header tells the client that from now on it can be asked.
	if err := stream.SendHeader(nil); err != nil {
		return err
	}
	again := time.NewTicker(admitEvery)
	defer again.Stop()
	for {
		select {
		case req := <-d.requests:
			if err := stream.Send(req); err != nil {
				return err
			}
		case <-again.C:
			switch err := s.cfg.Clients.Admit(ctx, id, ""); errs.Code(err) {
			case codes.NotFound:
				return nil // as at the manager: the stream ends with the session
			case codes.PermissionDenied, codes.FailedPrecondition:
				return err
			}
		case <-ctx.Done():
			return ctx.Err()
		case <-s.stopping:
			return errStopping()
		}
	}
}

func errStopping() error {
	return errs.New(codes.Unavailable, ReasonStopping, "the agent is shutting down").WithHint("connect again")
}

// Tunnel is a client's answer to a request to dial, or else a connection that it
// makes from the pod.
func (s *Service) Tunnel(stream grpc.BidiStreamingServer[manager.TunnelMessage, manager.TunnelMessage]) error {
	info, err := tunnel.Accept(stream)
	if err != nil {
		return err
	}
	done, wasAsked := s.owners.answer(question{info.SessionID, info.ConnID}, stream)
	switch {
	case done != nil:
		return <-done
	case wasAsked:
		return errs.New(codes.DeadlineExceeded, tunnel.ReasonCanceled, "nobody waits for connection %s any more", info.ConnID)
	}
	ctx := stream.Context()
	if err := s.cfg.Clients.Admit(ctx, info.SessionID, info.ConnID.Destination().String()); err != nil {
		return s.cfg.Dialer.Refuse(stream, err)
	}
	return s.cfg.Dialer.Serve(ctx, stream, tunnel.Server, info, s.cfg.Network.DialContext)
}

// Lookup answers the addresses of a name as the pod knows them; none if there is
// no such name.
func (s *Service) Lookup(ctx context.Context, req *manager.LookupRequest) (*manager.LookupResponse, error) {
	if err := s.cfg.Clients.Admit(ctx, req.GetSession().GetSessionId(), ""); err != nil {
		return nil, err
	}
	name := req.GetName()
	if len(name) < 2 || !strings.HasSuffix(name, ".") {
		return nil, errs.New(codes.InvalidArgument, "BAD_NAME", "empty name").WithHint("ask for a name that ends with a dot")
	}
	ctx, cancel := context.WithTimeout(ctx, maxLookup)
	defer cancel()
	ips, err := s.cfg.Network.Lookup(ctx, name)
	if err != nil {
		code := codes.Unavailable
		if errors.Is(err, context.DeadlineExceeded) {
			code = codes.DeadlineExceeded
		}
		return nil, errs.New(code, "LOOKUP_FAILED", "%w", err)
	}
	out := new(manager.LookupResponse)
	for _, ip := range ips {
		out.Ips = append(out.Ips, ip.AsSlice())
	}
	return out, nil
}
