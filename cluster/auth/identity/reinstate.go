//go:build linux

package identity

import (
	"cmp"
	"context"

	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Reinstate repeats the denials in rows that the state has lost, and returns a state that has them.
func (a *Authority) Reinstate(ctx context.Context, rows []*commandv1.IdentityRow) (*fsm.Root, error) {
	if _, err := a.cfg.Core.Read(ctx, engine.Linearizable, 0); err != nil {
		return nil, err
	}
	for _, row := range rows {
		known, _ := a.cfg.Core.Root().Identity(row.GetUri())
		if row.GetCutoff() <= known.GetCutoff() {
			continue
		}
		a.cfg.Logger.Warn("repeating a denial that the cluster had lost", "identity", row.GetUri())
		err := a.putDenied(ctx, row.GetUri(), true, cmp.Or(row.GetReason(), "denied before the cluster lost writes"))
		if err == nil && !row.GetDenied() && !known.GetDenied() {
			err = a.putDenied(ctx, row.GetUri(), false, "") // it was allowed again, but its old certificates stay revoked
		}
		if err != nil {
			return nil, err
		}
	}
	return a.cfg.Core.Root(), nil
}

func (a *Authority) putDenied(ctx context.Context, uri string, denied bool, reason string) error {
	op := &commandv1.Command_PutIdentity{PutIdentity: &commandv1.PutIdentity{Uri: uri, Denied: denied, Reason: reason}}
	_, err := a.cfg.Core.Propose(ctx, a.cfg.Source.Credentials().ID.String(), nil, &commandv1.Command{Op: op})
	return err
}
