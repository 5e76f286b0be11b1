//go:build linux

package grants

import (
	"context"
	"time"

	"trivet/cluster/audit"
	"trivet/cluster/consensus/engine"
	"trivet/internal/errs"
)

// leaderTimeout keeps decisions available without a quorum.
const leaderTimeout = 2 * time.Second

// Require is Check for a user's explicit request. It confirms a denial with the latest
// policies and records it in the audit log.
func (a *Authorizer) Require(ctx context.Context, sub Subject, req Request) error {
	if err := a.Check(ctx, sub, req); !IsDenied(err) {
		return err
	}
	a.catchUp(ctx)
	err := a.Check(ctx, sub, req)
	if IsDenied(err) {
		a.auditDenial(sub, req, err)
		return a.suggestNamespace(ctx, sub, req.Namespace, err)
	}
	return err
}

// catchUp waits briefly for the local state to include all committed changes.
func (a *Authorizer) catchUp(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, leaderTimeout)
	defer cancel()
	_, _ = a.cfg.Core.Read(ctx, engine.Linearizable, 0) // without a leader, the local state decides
}

// Audit logs an access of sub, unless this server has recently logged the same one.
func (a *Authorizer) Audit(sub Subject, event audit.Event) {
	event.Identity = sub.Identity
	a.cfg.Audit.WriteRecurring(event)
}

func (a *Authorizer) auditDenial(sub Subject, req Request, err error) {
	a.Audit(sub, audit.Event{
		Action: "access." + string(req.Verb), Subject: req.target(), Outcome: audit.Denied, Reason: errs.Reason(err),
	})
}
