//go:build linux

package grants

import (
	"cmp"
	"context"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"

	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/runtime/panics"
	commandv1 "trivet/proto/trivet/command/v1"
)

// InterceptRequests returns the permissions that an intercept needs.
func InterceptRequests(spec *commandv1.InterceptSpec) []Request {
	var reqs []Request
	if spec.GetWiretap() {
		reqs = append(reqs, Request{Namespace: spec.GetNamespace(), Workload: spec.GetWorkload(), Verb: Copy})
	}
	// A user who may only look must not disturb the callers.
	if !spec.GetWiretap() || spec.GetReplace() || spec.GetReconnect() {
		reqs = append(reqs, Request{Namespace: spec.GetNamespace(), Workload: spec.GetWorkload(), Verb: Steal})
	}
	if spec.GetReplace() {
		reqs = append(reqs, Request{Namespace: spec.GetNamespace(), Workload: spec.GetWorkload(), Verb: Replace})
	}
	return reqs
}

// CheckIntercept returns nil if sub may keep row, on every workload that it covers.
func (a *Authorizer) CheckIntercept(ctx context.Context, sub Subject, row *commandv1.InterceptRow) error {
	return a.checkFamily(ctx, sub, row, a.cfg.Core.Root().Family(row))
}

func (a *Authorizer) checkFamily(ctx context.Context, sub Subject, row *commandv1.InterceptRow, children []*commandv1.InterceptRow) error {
	err := a.checkSpec(ctx, sub, row, row.GetSpec())
	for _, child := range children {
		if child.GetSpec().GetWorkload() == row.GetSpec().GetWorkload() || IsDenied(err) {
			continue
		}
		if childErr := a.checkSpec(ctx, sub, row, child.GetSpec()); childErr != nil {
			err = childErr
		}
	}
	return err
}

// checkSpec checks the spec of row or of one of its children.
func (a *Authorizer) checkSpec(ctx context.Context, sub Subject, row *commandv1.InterceptRow, spec *commandv1.InterceptSpec) error {
	// A question without an answer must not hide a denial.
	var unknown error
	for _, req := range InterceptRequests(spec) {
		err := a.Check(ctx, sub, req)
		if IsDenied(err) {
			return err
		}
		unknown = cmp.Or(unknown, err)
	}
	p, res := a.cfg.Core.Root().CheckPolicy(sub.Identity, spec)
	if res != nil {
		return errs.New(codes.PermissionDenied, res.GetReason(), "%s", res.GetMessage()).WithHint("%s", res.GetHint())
	}
	// The lease enforces a limit that existed when the intercept was created.
	limit, created := time.Duration(p.GetMaxDuration()), time.Unix(0, row.GetCreatedAt())
	leased := row.GetLeaseUntil() != 0 && time.Unix(0, row.GetLeaseUntil()).Sub(created) <= limit
	if limit > 0 && !leased && time.Since(created) > limit {
		return errs.New(codes.PermissionDenied, fsm.ReasonPolicyDenied, "policy %q limits intercepts to %s", p.GetName(), limit)
	}
	return unknown
}

// recheckIntercepts revokes the intercepts that are no longer allowed. round bounds the
// checks, and ctx the writes.
func (a *Authorizer) recheckIntercepts(ctx, round context.Context) {
	defer panics.Recover(nil) // the next round tries again
	immediate := withoutWaiting(round)
	var writes errgroup.Group
	writes.SetLimit(concurrency)
	var undecided []*commandv1.InterceptRow
	for row := range a.cfg.Core.Root().Intercepts {
		if row.GetRevoked() || row.GetParent() != "" {
			continue
		}
		if err := a.CheckIntercept(immediate, Owner(row), row); IsDenied(err) {
			writes.Go(func() error { return a.revoke(ctx, row, err) })
		} else if err != nil {
			undecided = append(undecided, row)
		}
	}
	CheckEach(undecided, func(row *commandv1.InterceptRow) {
		err := a.CheckIntercept(round, Owner(row), row)
		writes.Go(func() error {
			if IsDenied(err) {
				return a.revoke(ctx, row, err)
			}
			return err
		})
	})
	if err := writes.Wait(); err != nil && round.Err() == nil {
		a.cfg.Logger.Warn("failed to recheck intercepts; they continue", "err", err)
	}
}

func (a *Authorizer) revoke(ctx context.Context, row *commandv1.InterceptRow, cause error) (err error) {
	defer panics.RecoverTo(&err)
	denial := errs.From(cause)
	err = a.update(ctx, row, &commandv1.SetIntercept{Revoke: true, Message: "access was revoked: " + denial.Message, Hint: denial.Hint})
	if err == nil {
		a.cfg.Logger.Info("revoked intercept", "intercept", row.GetSpec().GetName(), "identity", row.GetIdentity(), "cause", cause)
	} else if ctx.Err() == nil {
		a.cfg.Logger.Warn("failed to revoke intercept; it continues", "intercept", row.GetSpec().GetName(), "err", err)
	}
	return err
}

func (a *Authorizer) update(ctx context.Context, row *commandv1.InterceptRow, op *commandv1.SetIntercept) error {
	ctx, cancel := context.WithTimeout(ctx, leaderTimeout)
	defer cancel()
	op.Id, op.SeenModifyRevision = row.GetId(), row.GetModifyRevision()
	_, err := a.cfg.Core.Propose(ctx, "", nil, &commandv1.Command{Op: &commandv1.Command_SetIntercept{SetIntercept: op}})
	if errs.Code(err) == codes.NotFound {
		return nil
	}
	return err
}

// CheckLogin returns nil if sub, who owns row, may see it with the current login.
func (a *Authorizer) CheckLogin(ctx context.Context, sub Subject, row *commandv1.InterceptRow) error {
	if kubeapi.SameGroups(sub.User, Owner(row).User) {
		return nil
	}
	return a.Check(ctx, sub, Request{Namespace: row.GetSpec().GetNamespace(), Verb: List})
}

// Adopt must precede each use of a client session by its owner. It revokes the intercepts
// that an earlier login created and that the login of sub is not allowed.
func (a *Authorizer) Adopt(ctx context.Context, sub Subject, session string) error {
	if sub.User == "" {
		return nil
	}
	root := a.cfg.Core.Root()
	for row := range root.InterceptsOf(session) {
		if row.GetParent() != "" || row.GetRevoked() || Owner(row).User == sub.User {
			continue
		}
		if err := a.adoptIntercept(ctx, sub, row, root.Family(row)); err != nil {
			return err
		}
	}
	return nil
}

// adoptTimeout keeps a slow API server from stalling an established session.
const adoptTimeout = time.Second

func (a *Authorizer) adoptIntercept(
	ctx context.Context, sub Subject, row *commandv1.InterceptRow, children []*commandv1.InterceptRow,
) error {
	checkCtx, cancel := context.WithTimeout(ctx, adoptTimeout)
	defer cancel()
	switch err := a.checkFamily(checkCtx, sub, row, children); {
	case IsDenied(err):
		return a.revoke(ctx, row, err)
	case kubeapi.SameGroups(sub.User, Owner(row).User):
		// Extra attributes, such as the ID of the credential, change with most logins.
		return nil
	case err != nil:
		return err
	}
	return a.update(ctx, row, &commandv1.SetIntercept{User: string(sub.User)})
}
