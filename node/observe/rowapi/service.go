//go:build linux

package rowapi

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/reflection"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
	"trivet/internal/errs"
	"trivet/internal/rows/rowfilter"
	"trivet/internal/rows/rowproto"
	"trivet/internal/rpc/recovery"
	"trivet/node/module/question"
	"trivet/node/observe/counts"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
	"trivet/proto/trivet/profile/v1/profilesvc"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/proto/trivet/row/v1/rowsvc"
	"trivet/rowset"
	"trivet/tunnel/carrier"
	"trivet/tunnel/streamrpc"
)

const (
	// maxScans, maxWatches and maxProfiles limit the calls that run on the node at once, and so their
	// memory. A scan takes about 2 MiB, a watch whose client has stalled 8 MiB, and a profile at most 12 MiB.
	maxScans, maxWatches, maxProfiles = 64, 128, 16
	// maxCalls is for one connection. It exceeds the limits above, because at this limit gRPC makes a
	// call wait without an error.
	maxCalls = 2 * maxWatches
	// maxRequestBytes limits one request.
	maxRequestBytes = 256 << 10
)

// Config holds the dependencies of a [Service].
type Config struct {
	// Router provides live rows. Store and Counts must be among its sinks.
	Router    *sink.Router
	Store     *store.Store
	Counts    *counts.Sink
	Runs      *Runs
	Questions *question.Board
	HoldView  HoldViewFunc
	Record    RecordFunc
	// Refusal, if not nil, says why the node runs no modules. It answers every read of rows.
	// RecordRefusal does the same for profiles.
	Refusal, RecordRefusal error
	Logger                 *slog.Logger
}

// Service implements the Rows service.
type Service struct {
	rowsvc.UnimplementedRowsServer
	cfg Config
	// These semaphores have an element for each running call.
	scans, watches, profiles chan struct{}

	activeScans sync.WaitGroup
}

// New returns a Service. Call Serve to accept connections.
func New(cfg Config) *Service {
	return &Service{
		cfg:      cfg,
		scans:    make(chan struct{}, maxScans),
		watches:  make(chan struct{}, maxWatches),
		profiles: make(chan struct{}, maxProfiles),
	}
}

// Serve accepts carriers on ln until ctx is done. It then closes ln and cancels
// active calls.
func (s *Service) Serve(ctx context.Context, ln net.Listener, certs *pki.Source) error {
	ln = loggingListener{streamrpc.NewListener(ln, certs, rpcroles.Observers, s.cfg.Logger), s.cfg.Logger}
	options := append(streamrpc.Limits(maxCalls, maxRequestBytes), recovery.Creds(streamrpc.Credentials()), grpc.WaitForHandlers(true))
	server := recovery.NewServer(append(options, streamrpc.Authorize()...)...)
	rowsvc.RegisterRowsServer(server, s)
	profilesvc.RegisterProfilerServer(server, profileService{Service: s})
	reflection.Register(server)
	defer s.activeScans.Wait()
	defer server.Stop() // waits for handlers
	stop := context.AfterFunc(ctx, server.Stop)
	defer stop()
	if err := server.Serve(ln); err != nil && ctx.Err() == nil && !errors.Is(err, grpc.ErrServerStopped) {
		return fmt.Errorf("serve rows: %w", err)
	}
	return nil
}

// takeSlot takes an element of a semaphore without waiting. calls names the kind of call that it
// counts, in the plural.
func takeSlot(slots chan struct{}, calls string) (release func(), _ error) {
	select {
	case slots <- struct{}{}:
		return func() { <-slots }, nil
	default:
		return nil, errs.Errorf(codes.ResourceExhausted, "this node already runs its limit of %d %s", cap(slots), calls).
			WithHint("try again when one has ended")
	}
}

// A loggingListener logs each reader once, because a live view makes calls every few seconds.
type loggingListener struct {
	net.Listener
	logger *slog.Logger
}

func (l loggingListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if stream, ok := conn.(interface{ Peer() carrier.Peer }); ok {
		l.logger.Info("serving rows", "user", stream.Peer().ID.String())
	}
	return conn, err
}

// A selection is a WatchRequest or a ScanRequest.
type selection interface {
	GetModule() string
	GetColumns() []string
	GetConditions() []*rowv1.Condition
	GetAllowMissing() bool
}

// newFilter validates a request and returns its filter. The request may also name
// the extra columns.
func (c *call) newFilter(req selection, extra ...rowset.Column) (*rowfilter.Filter, error) {
	filter := rowfilter.New(rowproto.DecodeConditions(req.GetConditions()), req.GetColumns())
	if req.GetAllowMissing() {
		return filter, nil
	}
	columns, err := c.mergeSchemas(req.GetModule())
	if err != nil {
		return nil, err
	}
	return filter, filter.Check(columns.Merge(extra))
}
