//go:build linux

package engine

import (
	"context"
	"sync"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"k8s.io/utils/lru"

	"trivet/cluster/auth/limits"
	"trivet/cluster/consensus/logstore"
	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/fault"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// commandOverhead is charged for each command besides its size, in bytes. It makes the
	// budget bound the number of commands too.
	commandOverhead = 4 << 10
	// maxBudgetWait is how long a command may wait for its tenant's budget. That bounds the
	// waiting commands of a tenant to as many seconds of its budget.
	maxBudgetWait = 5 * time.Second
	// maxBudgets bounds the tenants remembered. Evicting one only refills its budget.
	maxBudgets = 16_384
)

func errDiskFull() error {
	return errs.New(codes.ResourceExhausted, logstore.ReasonWriteFailed, "the servers' disks are full, so they accept only removals and changes of access").
		WithHint("an operator must free up space; `trivet doctor` names the servers")
}

// admit decides whether cmd may enter the log, and waits for its tenant's budget. If it returns a
// result, cmd would change nothing and must not be proposed. See ADR 41.
func (e *Engine) admit(ctx context.Context, cmd *commandv1.Command) (*commandv1.Result, error) {
	if fault.Planted(fault.UnadmittedWrites) {
		return nil, nil
	}
	size := proto.Size(cmd)
	if err := replica.CheckSize(size); err != nil {
		return nil, transportError(err)
	}
	if !isRepair(cmd) && e.cfg.DiskFull != nil && e.cfg.DiskFull() {
		return nil, errDiskFull()
	}
	if !isMetered(cmd) {
		return nil, nil
	}
	preview, err := e.preview(ctx, cmd)
	if err != nil || !preview.Writes {
		return preview.Result, err
	}
	rejected := preview.Result.GetCode() != commandv1.Code_CODE_OK
	if e.cfg.RequireGrant != nil && needsGrant(cmd, rejected) {
		err := e.cfg.RequireGrant(ctx, cmd.GetArriveClient().GetInfo().GetNamespace())
		onlyAudits := rejected || cmd.GetRecordAudit() != nil
		if onlyAudits && errs.Code(err) == codes.PermissionDenied {
			return preview.Result, nil // RequireGrant has logged the caller
		}
		if err != nil {
			return nil, err
		}
	}
	if isRelease(cmd) && !rejected {
		return nil, nil // paid for with what it releases, and a user must always be able to let go
	}
	if hold := cmd.GetHoldWorkload(); hold != nil && hold.GetSessionId() == "" {
		return nil, nil // the leader paces what annotations cause, and must not wait for one tenant
	}
	return nil, nil
}

// preview tries cmd on the local state. That may be stale, so the leader's state confirms a
// verdict that keeps cmd out of the log.
func (e *Engine) preview(ctx context.Context, cmd *commandv1.Command) (fsm.Preview, error) {
	tried := e.Root()
	p, err := try(ctx, tried, cmd)
	if err != nil || p.Writes {
		return p, err
	}
	latest, err := e.Read(ctx, Linearizable, 0)
	switch {
	case err != nil:
		return fsm.Preview{}, err
	case latest == tried:
		return p, nil
	}
	return try(ctx, latest, cmd)
}

// try charges the caller for the time that cmd takes, and so limits its share of every server's
// apply loop.
func try(ctx context.Context, root *fsm.Root, cmd *commandv1.Command) (p fsm.Preview, err error) {
	err = limits.Work(ctx, func() (err error) {
		p, err = root.Preview(cmd, time.Now().UnixNano())
		return err
	})
	return p, err
}

// isMetered reports whether a tenant causes cmd. Operators and servers are trusted.
func isMetered(cmd *commandv1.Command) bool {
	switch role, _ := fsm.RoleOf(cmd.GetIdentity()); pki.Role(role) {
	case pki.RoleOperator, pki.RoleServer:
		return false
	case "":
		return cmd.GetHoldWorkload() != nil // a server proposes it for a session
	}
	return true
}

// isRelease reports whether cmd ends something of its caller's.
func isRelease(cmd *commandv1.Command) bool {
	return cmd.GetDepart() != nil || cmd.GetRemoveIntercept() != nil
}

// needsGrant reports whether only a caller with some grant may store cmd.
func needsGrant(cmd *commandv1.Command, rejected bool) bool {
	switch cmd.GetOp().(type) {
	case *commandv1.Command_ConsumeToken:
		return false // the token is the grant, and the use of a spent one is worth a record
	case *commandv1.Command_ArriveAgent, *commandv1.Command_ReviewIntercept, *commandv1.Command_SetGeneration:
		return rejected // a stock agent has its pod's ServiceAccount, which needs no binding
	}
	return rejected || !isRelease(cmd)
}

// isRepair reports whether cmd may use the reserve of a full disk: it withdraws access, frees
// space, or keeps the servers and their operators going.
func isRepair(cmd *commandv1.Command) bool {
	switch op := cmd.GetOp().(type) {
	case *commandv1.Command_PutIdentity, *commandv1.Command_RevokeToken, *commandv1.Command_PutPolicy, *commandv1.Command_DeletePolicy,
		*commandv1.Command_PutKey, *commandv1.Command_DeleteKey, *commandv1.Command_SetLimits, *commandv1.Command_SetIntercept,
		*commandv1.Command_RaiseEpoch, *commandv1.Command_PutServer, *commandv1.Command_RemoveServer, *commandv1.Command_CreateToken, *commandv1.Command_ConsumeToken,
		*commandv1.Command_DeleteConfig, *commandv1.Command_UndeployModule, *commandv1.Command_DeleteModule,
		*commandv1.Command_DrainNode, *commandv1.Command_CompleteDrain, *commandv1.Command_RemoveNode, *commandv1.Command_DropWorkload,
		*commandv1.Command_PutNode, *commandv1.Command_MarkAuditExported:
		return true
	case *commandv1.Command_RecordAudit:
		return op.RecordAudit.GetClass() == commandv1.AuditClass_AUDIT_CLASS_SECURITY
	}
	return isRelease(cmd)
}

// maxDebtSeconds limits how long one command can use up its tenant's budget.
const maxDebtSeconds = 30

// budgets limits the rate at which this server proposes for each tenant. The burst is one
// second, so that no tenant can fill the leader's queue. It is safe for concurrent use.
type budgets struct {
	mu       sync.Mutex // serializes insertion
	byTenant *lru.Cache // *rate.Limiter
}

func (b *budgets) limiter(tenant string, perSecond int) *rate.Limiter {
	b.mu.Lock()
	defer b.mu.Unlock()
	if l, ok := b.byTenant.Get(tenant); ok && l.(*rate.Limiter).Burst() == perSecond {
		return l.(*rate.Limiter)
	}
	l := rate.NewLimiter(rate.Limit(perSecond), perSecond)
	b.byTenant.Add(tenant, l)
	return l
}

// spend waits until tenant may propose a command of size bytes.
func (b *budgets) spend(ctx context.Context, tenant string, size int, limit uint64) error {
	perSecond := int(min(limit, 1<<50))
	waitCtx, cancel := context.WithTimeout(ctx, maxBudgetWait)
	defer cancel()
	// WaitN fails at once if the wait would outlast the context.
	limiter, cost := b.limiter(tenant, perSecond), size+commandOverhead
	err := limiter.WaitN(waitCtx, min(cost, perSecond))
	if err == nil {
		// The tenant's next commands wait for what exceeds the burst.
		for debt := min(cost-perSecond, maxDebtSeconds*perSecond); debt > 0; debt -= perSecond {
			limiter.ReserveN(time.Now(), min(debt, perSecond))
		}
	}
	if err == nil || ctx.Err() != nil {
		return ctx.Err()
	}
	return errs.New(codes.ResourceExhausted, reasonBusy, "%s exceeded the limit of %d bytes of writes per second", tenant, limit).
		WithHint("write less, or ask an operator to raise it: trivet operator limits set writeBytesPerTenant=N").WithRetry(time.Second)
}
