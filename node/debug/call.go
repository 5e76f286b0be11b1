//go:build linux

package debug

import (
	"context"
	"errors"
	"time"

	"github.com/google/uuid"
	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
	"trivet/internal/errs"
	"trivet/proto/metropolis/debugsvc"
)

// ReasonBusy means that too many calls are running or queued.
const ReasonBusy = "BACKPRESSURE"

// call describes one RPC for authorization and auditing.
type call struct {
	method string
	// details is written to the audit log. The handler may add results to it.
	details map[string]any
	// handle performs the call for the given caller.
	handle func(ctx context.Context, caller string) error
}

// rolesFor returns the roles that may call a method of the service on this node.
func (s *Service) rolesFor(method string) []pki.Role {
	rule := rpcroles.Node["/"+debugsvc.NodeDebugService_ServiceDesc.ServiceName+"/"+method]
	if rule.Allows(pki.RoleDebug) && !s.cfg.AllowOperators {
		return []pki.Role{pki.RoleDebug}
	}
	return rule.Roles
}

// serveCall authorizes, audits and runs c, and returns a gRPC status error.
func (s *Service) serveCall(ctx context.Context, c call) error {
	caller, err := authorize(ctx, c.method, s.rolesFor(c.method))
	start := time.Now()
	rec := CallRecord{Time: start, Call: uuid.NewString(), Event: CallBegin, Caller: caller, Method: c.method, Details: c.details}
	auditErr := s.cfg.Audit.Write(rec)
	if auditErr != nil {
		s.cfg.Logger.Error("failed to audit start of debug call", "method", c.method, "caller", caller, "err", auditErr)
	}
	switch {
	case err != nil: // denied, and audited below like any other result
	case auditErr != nil:
		err = errs.Errorf(codes.Unavailable, "call rejected because it cannot be audited: %w", auditErr).
			WithHint("free disk space on the node")
	default:
		err = s.runLimited(ctx, c, caller)
	}
	// Errors caused by the caller going away are reported as cancellation.
	if ctxErr := ctx.Err(); ctxErr != nil && err != nil {
		err = ctxErr
	}

	rec.Time, rec.Event = time.Now(), CallEnd
	rec.Duration = rec.Time.Sub(start).Round(time.Microsecond).String()
	rec.Code = codes.OK.String()
	if e := errs.From(err); e != nil {
		rec.Code, rec.Reason, rec.Message = e.Code.String(), e.Reason, e.Message
	}
	if auditErr := s.cfg.Audit.Write(rec); auditErr != nil {
		s.cfg.Logger.Error("failed to audit end of debug call", "method", c.method, "caller", caller, "err", auditErr)
		if err == nil {
			err = errs.Errorf(codes.DataLoss, "the call has finished, but its result cannot be audited: %w", auditErr)
		}
	}
	s.cfg.Metrics.calls.WithLabelValues(c.method, rec.Code).Inc()
	if isPlaintext(ctx) {
		return errs.PlainStatus(err) // dbg shows only the message
	}
	return errs.Status(err)
}

// runLimited runs c unless maxCalls calls are already running.
func (s *Service) runLimited(ctx context.Context, c call, caller string) error {
	select {
	case s.calls <- struct{}{}:
	default:
		return busyError("too many debug calls are running on this node (limit %d)", maxCalls)
	}
	defer func() { <-s.calls }()
	s.cfg.Metrics.open.Inc()
	defer s.cfg.Metrics.open.Dec()
	return c.handle(ctx, caller)
}

// withDefaultCode wraps err with code unless it is nil or already an *errs.Error.
func withDefaultCode(err error, code codes.Code, op string) error {
	var e *errs.Error
	if err == nil || errors.As(err, &e) {
		return err
	}
	return errs.Errorf(code, "%s: %w", op, err)
}
