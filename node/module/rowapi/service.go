package rowapi

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/reflection"

	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/node/module/sink/sqlite"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/proto/trivet/row/v1/rowsvc"
)

const (
	// Limits on concurrent calls.
	maxWatches, maxQueries = 32, 4
	// pingIdle and pingTimeout detect dead clients. minPing is the shortest keepalive
	// interval allowed to clients.
	pingIdle, pingTimeout, minPing = 20 * time.Second, 10 * time.Second, 5 * time.Second
	// messageBytes is the size at which a response is sent and a new one started.
	messageBytes = 256 << 10
	// maxLogged limits the logged part of a request, in bytes.
	maxLogged = 1000
)

// ReasonBusy means that the node has reached its limit of concurrent watches or
// queries.
const ReasonBusy = "ROWS_BUSY"

// Readers lists the roles that may read rows. It excludes viewers because rows can
// contain secrets, such as command lines.
var Readers = []pki.Role{pki.RoleOperator, pki.RoleDebug}

// Config holds the dependencies of a [Service].
type Config struct {
	Rows   *sqlite.Store
	Runs   *Runs
	Logger *slog.Logger
}

// Service implements the Rows service.
type Service struct {
	rowsvc.UnimplementedRowsServer
	cfg              Config
	watches, queries chan struct{} // semaphores
}

// New returns a Service. Call Serve to accept connections.
func New(cfg Config) *Service {
	return &Service{cfg: cfg, watches: make(chan struct{}, maxWatches), queries: make(chan struct{}, maxQueries)}
}

// Serve accepts connections on ln until ctx is done. It then closes ln and cancels
// active calls.
func (s *Service) Serve(ctx context.Context, ln net.Listener, certs *pki.Source) error {
	server := grpc.NewServer(
		grpc.Creds(credentials.NewTLS(pki.ServerConfig(certs, pki.Policy{ALPN: []string{"h2"}, Roles: Readers}))),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: minPing, PermitWithoutStream: true}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: pingIdle, Timeout: pingTimeout}),
		grpc.WaitForHandlers(true),
	)
	rowsvc.RegisterRowsServer(server, s)
	reflection.Register(server)
	stop := context.AfterFunc(ctx, server.Stop)
	defer stop()
	if err := server.Serve(ln); err != nil && ctx.Err() == nil && !errors.Is(err, grpc.ErrServerStopped) {
		return fmt.Errorf("serve rows: %w", err)
	}
	server.Stop() // wait for handlers
	return nil
}

// admit acquires a slot for a call without blocking, and logs the caller.
func (s *Service) admit(ctx context.Context, slots chan struct{}, call, request string) (release func(), err error) {
	select {
	case slots <- struct{}{}:
	default:
		return nil, errs.New(codes.ResourceExhausted, ReasonBusy, "too many concurrent row requests on this node (limit %d)", cap(slots)).
			WithHint("try again later")
	}
	s.cfg.Logger.Info("serving rows", "who", caller(ctx), "call", call, "what", request[:min(len(request), maxLogged)])
	return func() { <-slots }, nil
}

// caller returns the identity in the peer's verified certificate.
func caller(ctx context.Context) string {
	p, _ := peer.FromContext(ctx)
	info, _ := p.AuthInfo.(credentials.TLSInfo)
	id, err := pki.PeerID(info.State)
	if err != nil {
		return err.Error()
	}
	return id.String()
}

// Status returns the state and counters of a module.
func (s *Service) Status(_ context.Context, req *rowv1.StatusRequest) (*rowv1.StatusResponse, error) {
	counters, runs, failure := s.cfg.Runs.Status(req.GetModule())
	kept := s.cfg.Rows.Stats()[req.GetModule()]
	return &rowv1.StatusResponse{
		Running:  moduleState(runs, failure),
		Produced: counters.Produced, Used: counters.Processed, Full: counters.Dropped, Broken: counters.Failed,
		Rows: counters.Rows, Written: kept.Written, Dropped: kept.Dropped,
	}, nil
}

func moduleState(running bool, failure error) *rowv1.Running {
	r := &rowv1.Running{Yes: running}
	if failure != nil {
		r.Message = failure.Error()
	}
	return r
}
