//go:build linux

package grants

import (
	"context"
	"fmt"
	"time"

	"trivet/cluster/consensus/engine"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// leaderTimeout keeps decisions available without a quorum.
	leaderTimeout = 2 * time.Second
	// auditInterval is the minimum time between records of the same recurring action.
	auditInterval = 10 * time.Minute
	// maxAudited bounds the actions remembered. Evicting one only repeats its record.
	maxAudited = 8192
)

// Require is Check for a user's explicit request. It confirms a denial with the latest
// policies and records it in the audit log.
func (a *Authorizer) Require(ctx context.Context, sub Subject, req Request) error {
	if err := a.Check(ctx, sub, req); !IsDenied(err) {
		return err
	}
	a.catchUp(ctx)
	err := a.Check(ctx, sub, req)
	if IsDenied(err) {
		a.Audit(ctx, sub, &commandv1.RecordAudit{Action: "access." + string(req.Verb), Subject: req.target(), DenialReason: errs.Reason(err)})
	}
	return err
}

// catchUp waits briefly for the local state to include all committed changes.
func (a *Authorizer) catchUp(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, leaderTimeout)
	defer cancel()
	_, _ = a.cfg.Core.Read(ctx, engine.Linearizable, 0) // without a leader, the local state decides
}

// Audit records an action of sub, unless this server recently recorded it with the same
// subject and outcome. Without a quorum, the record goes to the server's log.
func (a *Authorizer) Audit(ctx context.Context, sub Subject, record *commandv1.RecordAudit) {
	record.Class, record.Subject = commandv1.AuditClass_AUDIT_CLASS_ACTION, fmt.Sprintf("%.512s", record.GetSubject())
	key := auditKey{sub.Identity, record.GetAction(), record.GetSubject(), record.GetDenialReason()}
	if !a.isDue(key) {
		return
	}
	// The caller must not be able to suppress the record by canceling.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaderTimeout)
	defer cancel()
	_, err := a.cfg.Core.Propose(ctx, sub.Identity, nil, &commandv1.Command{Op: &commandv1.Command_RecordAudit{RecordAudit: record}})
	if err != nil && !IsDenied(err) {
		a.cfg.Logger.Warn("record is missing from the audit log", "identity", sub.Identity, "record", record, "err", err)
	}
}

// isDue reports whether key has not been recorded within auditInterval, and if so restarts it.
func (a *Authorizer) isDue(key auditKey) bool {
	if last, ok := a.audited.Get(key); ok && time.Since(last.(time.Time)) < auditInterval {
		return false
	}
	a.audited.Add(key, time.Now())
	return true
}

type auditKey struct{ identity, action, subject, denial string }
