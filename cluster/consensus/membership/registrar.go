//go:build linux

package membership

import (
	"context"
	"log/slog"
	"time"

	"trivet/cluster/consensus/engine"
	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	registerInterval = time.Second
	registerTimeout  = 10 * time.Second
)

// A Registrar keeps the server rows of the replicated state in step with the
// running processes. All fields are required.
//
// Only a server itself creates its row, unless it has forked, and only through the log. A row therefore shows that its
// server has had Raft state, on which the [RaftGate] relies.
type Registrar struct {
	Local  Local
	Raft   *replica.Replica
	Store  *engine.Engine
	Logger *slog.Logger
}

// Run writes this process's row, which fences off writes of earlier processes.
// It commits the epoch of a recovery. On the leader it
// also deletes the rows of non-members. Run returns when ctx is done.
func (r *Registrar) Run(ctx context.Context) {
	var backoff retry.Backoff
	for {
		delay := tick.Until(registerInterval)
		// The row comes first, because it says which command version this build supports.
		err := r.register(ctx)
		if err == nil {
			err = r.raiseEpoch(ctx)
		}
		if err != nil {
			r.Logger.Debug("server registration failed; retrying", "err", err)
			delay = backoff.Next()
		} else {
			backoff.Reset()
			r.prune(ctx)
		}
		if retry.Sleep(ctx, delay) != nil {
			return
		}
	}
}

func (r *Registrar) raiseEpoch(ctx context.Context) error {
	epoch := r.Raft.Epoch()
	if epoch <= r.Store.Root().Meta().GetRestoreEpoch() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, registerTimeout)
	defer cancel()
	op := &commandv1.RaiseEpoch{Epoch: epoch}
	if operator, pending := r.Raft.PendingRepair(); pending {
		op.Distrust = &commandv1.Distrust{Operator: operator.URI, OperatorCutoff: operator.Cutoff}
	}
	_, err := r.Store.Propose(ctx, r.Local.Identity.String(), nil, &commandv1.Command{Op: &commandv1.Command_RaiseEpoch{RaiseEpoch: op}})
	return err
}

// register writes this process's row unless it is current. The write is
// conditional, so a delayed attempt by an earlier process cannot overwrite it.
func (r *Registrar) register(ctx context.Context) error {
	id, l := r.Raft.ID(), r.Local
	if row, _ := r.Store.Root().Server(id); row.GetBootId() == l.BootID {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, registerTimeout)
	defer cancel()
	// The condition needs the current row, and the local state may still be replaying the log.
	root, err := r.Store.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return err
	}
	row, _ := root.Server(id)
	revision := row.GetModifyRevision()
	_, err = r.Store.Propose(ctx, l.Identity.String(), nil, &commandv1.Command{Op: &commandv1.Command_PutServer{
		PutServer: &commandv1.PutServer{IfModifyRevision: &revision, Server: &commandv1.ServerRow{
			Id: id, Name: l.Identity.Name, Address: l.Address, BootId: l.BootID,
			Version: l.Version, CommandVersion: fsm.CommandVersion, StartedAt: l.Started.UnixNano(),
		}},
	}})
	return err
}

// prune deletes the rows of non-members. They remain when the leader dies during
// a removal, and after a recovery.
func (r *Registrar) prune(ctx context.Context) {
	members := r.Raft.Members()
	if r.Raft.LeaderTerm() == 0 {
		return
	}
	for row := range r.Store.Root().Servers {
		if findMember(members, row.GetId()) == nil {
			r.deregister(ctx, row.GetId())
		}
	}
}

// deregister deletes a server's row and its deduplication records. If it fails,
// prune tries again.
func (r *Registrar) deregister(ctx context.Context, id string) {
	row, ok := r.Store.Root().Server(id)
	if !ok {
		return
	}
	_, err := r.Store.Propose(ctx, r.Local.Identity.String(), nil, &commandv1.Command{
		Op: &commandv1.Command_RemoveServer{RemoveServer: &commandv1.RemoveServer{Id: id}},
	})
	if err != nil {
		r.Logger.Debug("failed to deregister removed server; retrying", "server", row.GetName(), "id", id, "err", err)
	}
}
