package debug

import (
	"context"
	"errors"
	"time"

	"github.com/google/uuid"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/node/debug/audit"
)

// Reasons of errors.
const (
	// ReasonNotLocal: a caller without certificate is not on this machine.
	ReasonNotLocal = "NOT_LOCAL"
	// ReasonRole: the caller's certificate has another role.
	ReasonRole = "DEBUG_ROLE_REQUIRED"
	// ReasonBusy: too many calls run.
	ReasonBusy = "DEBUG_BUSY"
	// ReasonAudit: the call cannot be recorded, and so is not made.
	ReasonAudit = "AUDIT_UNAVAILABLE"
)

// call is one call of a method.
type call struct {
	method string
	// roles may make it.
	roles []pki.Role
	// what was asked for, for the audit; do may add to it what was given.
	what map[string]any
	// strict: it is not made unless it can be recorded.
	strict bool
	// do does it, for who it says.
	do func(ctx context.Context, who string) error
}

// serviceRoles may connect, load images and issue kubeconfigs. Operators are included
// because they already control the machines.
var keepers = []pki.Role{pki.RoleDebug, pki.RoleOperator}

// inspectRoles returns the roles that may read logs and trace the kernel.
func (s *Service) inspectRoles() []pki.Role {
	if s.cfg.AllowOperators {
		return keepers
	}
	return []pki.Role{pki.RoleDebug}
}

// run makes a call: checks who asks, records it and turns its error into a status.
func (s *Service) run(ctx context.Context, c call) error {
	who, err := caller(ctx, c.roles)
	began := time.Now()
	rec := audit.Record{Time: began, Call: uuid.NewString(), Event: audit.Begin, Who: who, Method: c.method, What: c.what}
	unrecorded := s.cfg.Audit.Write(rec)
	if unrecorded != nil {
		s.cfg.Logger.Error("a debug call is not in the audit", "method", c.method, "who", who, "err", unrecorded)
	}
	switch {
	case err != nil:
	case unrecorded != nil && c.strict:
		err = errs.New(codes.Unavailable, ReasonAudit, "the call cannot be recorded, and is not made without: %w", unrecorded).
			WithHint("make room on the node's disk")
	default:
		err = s.admitted(ctx, c, who)
	}
	// A caller who went is no fault, whatever it looked like from within.
	if gone := ctx.Err(); gone != nil && err != nil {
		err = gone
	}

	rec.Time, rec.Event = time.Now(), audit.End
	rec.Took = rec.Time.Sub(began).Round(time.Microsecond).String()
	rec.Code = codes.OK.String()
	if e := errs.From(err); e != nil {
		rec.Code, rec.Reason, rec.Message = e.Code.String(), e.Reason, e.Message
	}
	if err := s.cfg.Audit.Write(rec); err != nil {
		s.cfg.Logger.Error("the end of a debug call is not in the audit", "method", c.method, "who", who, "err", err)
	}
	s.cfg.Metrics.calls.WithLabelValues(c.method, rec.Code).Inc()
	s.cfg.Logger.Info("debug call", "method", c.method, "who", who, "code", rec.Code, "reason", rec.Reason, "took", rec.Took)
	return errs.Status(err)
}

// admitted makes a call if there is room for one.
func (s *Service) admitted(ctx context.Context, c call, who string) error {
	select {
	case s.calls <- struct{}{}:
	default:
		return busyError("too many debug calls are running on this node (limit %d)", maxCalls)
	}
	defer func() { <-s.calls }()
	s.cfg.Metrics.open.Inc()
	defer s.cfg.Metrics.open.Dec()
	return c.do(ctx, who)
}

// coded gives an error that has no code of its own the one that the contract has
// for it.
func coded(err error, code codes.Code, reason, what string) error {
	var e *errs.Error
	if err == nil || errors.As(err, &e) {
		return err
	}
	return errs.New(code, reason, "%s: %w", what, err)
}
