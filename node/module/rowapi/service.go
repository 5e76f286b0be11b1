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
	// maxWatches and maxQueries are how many may run at once.
	maxWatches, maxQueries = 32, 4
	// pingIdle and pingTimeout find callers that are gone without a word, minPing is how
	// often they may ask whether the node is there.
	pingIdle, pingTimeout, minPing = 20 * time.Second, 10 * time.Second, 5 * time.Second
	// messageBytes is how large a message with rows gets, unless one row is larger.
	messageBytes = 256 << 10
	// maxLogged is how much of a query the log has, in bytes.
	maxLogged = 1000
)

// ReasonBusy: the node has as many readers as it takes.
const ReasonBusy = "ROWS_BUSY"

// Readers may see rows. Viewers may not: there are command lines in them.
var Readers = []pki.Role{pki.RoleOperator, pki.RoleDebug}

// Config is what a Service works with.
type Config struct {
	Rows   *sqlite.Store
	Runs   *Runs
	Logger *slog.Logger
}

// Service is the rows service of a node. Make one with New.
type Service struct {
	rowsvc.UnimplementedRowsServer
	cfg              Config
	watches, queries chan struct{} // each holds a token for each call that runs
}

// New makes a service that nobody can reach yet.
func New(cfg Config) *Service {
	return &Service{cfg: cfg, watches: make(chan struct{}, maxWatches), queries: make(chan struct{}, maxQueries)}
}

// Serve serves a listener, which it closes, until ctx ends; calls are cut off then.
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
		return fmt.Errorf("serve the rows of modules: %w", err)
	}
	server.Stop() // waits for calls
	return nil
}

// enter has a call run if there is room for one, and notes whose it is.
func (s *Service) enter(ctx context.Context, running chan struct{}, call, what string) (leave func(), err error) {
	select {
	case running <- struct{}{}:
	default:
		return nil, errs.New(codes.ResourceExhausted, ReasonBusy, "%d others read rows of this node in that way already", cap(running)).
			WithHint("end some of them, or try it again")
	}
	s.cfg.Logger.Info("rows are read", "who", caller(ctx), "call", call, "what", what[:min(len(what), maxLogged)])
	return func() { <-running }, nil
}

// caller is the identity in the certificate, which the handshake has checked.
func caller(ctx context.Context) string {
	p, _ := peer.FromContext(ctx)
	info, _ := p.AuthInfo.(credentials.TLSInfo)
	id, err := pki.PeerID(info.State)
	if err != nil {
		return err.Error()
	}
	return id.String()
}

// Status implements the service.
func (s *Service) Status(_ context.Context, req *rowv1.StatusRequest) (*rowv1.StatusResponse, error) {
	l, runs, why := s.cfg.Runs.Status(req.GetModule())
	kept := s.cfg.Rows.Stats()[req.GetModule()]
	return &rowv1.StatusResponse{
		Running:  running(runs, why),
		Produced: l.Produced, Used: l.Processed, Full: l.Dropped, Broken: l.Failed,
		Rows: l.Rows, Written: kept.Written, Dropped: kept.Dropped,
	}, nil
}

func running(yes bool, why error) *rowv1.Running {
	r := &rowv1.Running{Yes: yes}
	if why != nil {
		r.Message = why.Error()
	}
	return r
}
