//go:build linux

package sessions

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Core is the subset of [engine.Engine] that the service uses.
type Core interface {
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Root() *fsm.Root
	WatchFrom(root *fsm.Root) *fsm.Cursor
	WatchSparseFrom(root *fsm.Root) *fsm.Cursor
	Touch(ctx context.Context, session string, lastActivity time.Time) error
}

// Config configures a [Service].
type Config struct {
	Core    Core
	Catalog catalog.Catalog
	Access  *grants.Authorizer
	// Environment decrypts an intercept's environment.
	Environment func(*commandv1.InterceptRow) (map[string]string, error)
	// APIPort is the port of the API for applications, or 0.
	APIPort uint16
	Logger  *slog.Logger
}

// A Service acts on sessions for the callers of RPCs. It is safe for concurrent use.
type Service struct {
	cfg Config
	// authority is cfg.Catalog on Kubernetes, and otherwise nil.
	authority catalog.Authority
}

// New returns a Service.
func New(cfg Config) *Service {
	authority, _ := cfg.Catalog.(catalog.Authority)
	return &Service{cfg: cfg, authority: authority}
}

// Get returns the caller's session if it has the given kind; zero matches any. It
// lets the caller's login adopt its intercepts.
func (s *Service) Get(ctx context.Context, id string, kind commandv1.SessionKind) (*commandv1.SessionRow, error) {
	row, err := s.Lookup(ctx, id)
	if err != nil {
		return nil, err
	}
	if row == nil || (kind != 0 && row.GetKind() != kind) {
		return nil, NotFound(id)
	}
	if err := CheckOwner(ctx, row); err != nil {
		return nil, err
	}
	if err := s.cfg.Access.Adopt(ctx, Subject(ctx, row), id); err != nil {
		return nil, err
	}
	return row, nil
}

// Lookup returns any caller's session, or nil. It confirms absence with a linearizable
// read, because a peer abandons a session that is reported as missing.
func (s *Service) Lookup(ctx context.Context, id string) (*commandv1.SessionRow, error) {
	if id == "" {
		return nil, nil
	}
	if row, ok := s.cfg.Core.Root().Session(id); ok {
		return row, nil
	}
	root, err := s.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return nil, err
	}
	row, _ := root.Session(id)
	return row, nil
}

// NotFound returns the error for a session that does not exist.
func NotFound(id string) error {
	return errs.New(codes.NotFound, fsm.ReasonSessionNotFound, "session %q not found", id).
		WithHint("the session has expired or ended; start a new one")
}

// Touch tells the leader that a session is alive. lastActivity may be zero. Touch blocks
// while there is no leader, and fails with [NotFound] if the session has ended.
func (s *Service) Touch(ctx context.Context, id string, lastActivity time.Time) error {
	err := s.cfg.Core.Touch(ctx, id, lastActivity)
	if !errors.Is(err, engine.ErrUnknownSession) {
		return err
	}
	// Either the local state is stale or the leader does not track the session yet.
	// A linearizable read decides.
	root, err := s.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return err
	}
	if _, ok := root.Session(id); !ok {
		return NotFound(id)
	}
	return s.cfg.Core.Touch(ctx, id, lastActivity)
}

// heartbeatTimeout bounds the delivery of one heartbeat. The next one makes up for it.
const heartbeatTimeout = 8 * time.Second

// Heartbeat is Touch for a message on a stream, which learns of the session's end from
// the replicated state. It gives up after a few seconds without a leader.
func (s *Service) Heartbeat(ctx context.Context, id string) {
	ctx, cancel := context.WithTimeout(ctx, heartbeatTimeout)
	defer cancel()
	if err := s.Touch(ctx, id, time.Time{}); err != nil {
		s.cfg.Logger.Debug("failed to deliver a heartbeat", "err", err)
	}
}

// ArriveAgent starts the session of an agent or updates the existing one. It removes the
// excluded variables from op.
func (s *Service) ArriveAgent(ctx context.Context, op *commandv1.ArriveAgent) (*commandv1.Result, error) {
	op.Info.Environment = s.withoutExcluded(op.GetInfo().GetEnvironment())
	for _, c := range op.GetInfo().GetContainers() {
		c.Environment = s.withoutExcluded(c.GetEnvironment())
	}
	return s.Propose(ctx, roles.Caller(ctx).String(), &commandv1.Command{Op: &commandv1.Command_ArriveAgent{ArriveAgent: op}})
}

// End ends a session that identity owns. It succeeds if there is none.
func (s *Service) End(ctx context.Context, identity, id string) error {
	_, err := s.Propose(ctx, identity, &commandv1.Command{Op: &commandv1.Command_Depart{Depart: &commandv1.Depart{SessionId: id}}})
	return err
}

// Propose applies cmd as identity. It uses the request number of the RPC, if there is one,
// so an RPC may call it only once.
func (s *Service) Propose(ctx context.Context, identity string, cmd *commandv1.Command) (*commandv1.Result, error) {
	req, err := engine.RequestFromContext(ctx)
	if err != nil {
		return nil, err
	}
	res, err := s.cfg.Core.Propose(ctx, identity, req, cmd)
	return res, s.redactError(err)
}
