//go:build linux

package engine

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/proto/trivet/peer/v1/peersvc"
)

const (
	digestBytes = 16
	// localApplyTimeout bounds the wait for a committed write to reach the local
	// state.
	localApplyTimeout = 5 * time.Second
)

// A Request identifies a command across the caller's retries. Lowest is the
// writer's lowest outstanding number.
type Request struct {
	Writer         string
	Number, Lowest uint64
}

func (r *Request) withDigest(digest []byte) *commandv1.RequestId {
	return &commandv1.RequestId{Writer: r.Writer, Number: r.Number, Lowest: r.Lowest, PayloadDigest: digest}
}

// Propose applies cmd exactly once as the authenticated identity and returns its
// result. If req is nil, the engine assigns a request number.
//
// An error with reason NO_LEADER means that the command will never take effect;
// UNKNOWN_OUTCOME means that it may have; COMMITTED means that it is in the log, but not yet
// in this server's state. Rejections carry the state machine's reason.
func (e *Engine) Propose(ctx context.Context, identity string, req *Request, cmd *commandv1.Command) (*commandv1.Result, error) {
	defer e.writes.Begin()()
	e.awaitVersions(ctx, cmd)
	if err := e.stampVersion(cmd); err != nil {
		return nil, err
	}
	cmd.Identity = identity
	digest, err := e.payloadDigest(cmd)
	if err != nil {
		return nil, err
	}
	if e.cfg.Secrets != nil {
		// Seal after hashing, so that a retry has the same digest even after a key
		// rotation.
		e.cfg.Secrets.Seal(cmd)
	}
	if req != nil {
		cmd.RequestId = req.withDigest(digest) // lets admit recognize a retry
	}
	if res, err := e.admit(ctx, cmd); res != nil || err != nil {
		e.auditUnstored(cmd, res)
		return res, cmp.Or(err, resultError(res))
	}
	var w *writer
	if req == nil {
		w = e.writer.Load()
		number, lowest, err := w.begin(ctx)
		if err != nil {
			return nil, fmt.Errorf("wait for write window: %w", err)
		}
		defer w.end(number)
		req = &Request{Writer: w.name, Number: number, Lowest: lowest}
	}
	cmd.RequestId = req.withDigest(digest)
	res, err := e.apply(ctx, cmd)
	if err != nil {
		return nil, err
	}
	e.writes.NoteCommit()
	if w != nil && res.GetReason() == fsm.ReasonRequestForgotten {
		e.replaceWriter(w)
	}
	return res, resultError(res)
}

// replaceWriter replaces a writer that the state machine retired because this
// server's row was removed. The old writer's outstanding commands remain rejected.
func (e *Engine) replaceWriter(old *writer) {
	e.writer.CompareAndSwap(old, old.successor())
}

// apply commits cmd through the leader and waits until the local state reflects it.
func (e *Engine) apply(ctx context.Context, cmd *commandv1.Command) (*commandv1.Result, error) {
	// An earlier attempt may have taken effect even if the last one did not.
	unknown := false
	result, err := callLeader(ctx, e,
		func(ctx context.Context) (*commandv1.Result, error) {
			results, err := e.cfg.Replica.Propose(ctx, []*commandv1.Command{cmd})
			if err != nil {
				return nil, err
			}
			return results[0], nil
		},
		func(ctx context.Context, _ peersvc.PeerClient) (*commandv1.Result, error) {
			return e.forwarder.propose(ctx, cmd)
		},
		func(err error) bool {
			unknown = unknown || !hadNoEffect(err)
			return retriableWrite(err)
		})
	switch {
	case err != nil && unknown:
		e.auditUnknown(cmd)
		return nil, unknownOutcome(err)
	case err != nil && ctx.Err() != nil:
		return nil, errs.New(errs.Code(err), reasonNoLeader, "the write was not sent because no leader was known: %w", err).
			WithHint("retry the request")
	case err != nil:
		return nil, transportError(err)
	}
	e.auditCommitted(cmd, result)
	last := result.GetRevision()
	if e.Root().Revision() >= last {
		return result, nil // always the case on the leader
	}
	wctx, cancel := context.WithTimeout(ctx, localApplyTimeout)
	defer cancel()
	if err := e.cfg.Replica.WaitRevision(wctx, last); err != nil {
		return nil, errs.New(codes.Unavailable, "COMMITTED",
			"write committed at revision %d, but this server has not applied it: %w", last, err).
			WithHint("do not repeat the write; read its result from another server")
	}
	return result, nil
}

// ProposeLocal applies commands forwarded by another server. It fails unless this
// server is the leader.
func (e *Engine) ProposeLocal(ctx context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error) {
	e.awaitVersions(ctx, cmds...)
	if err := e.capVersions(cmds); err != nil {
		return nil, err
	}
	res, err := e.cfg.Replica.Propose(ctx, cmds)
	return res, transportError(err)
}

// payloadDigest hashes the operation, excluding fields that servers assign.
func (e *Engine) payloadDigest(cmd *commandv1.Command) ([]byte, error) {
	// Use a fixed version, because the cluster's may change between retries.
	bare := &commandv1.Command{Version: firstVersion, Op: cmd.GetOp()}
	raw, err := proto.MarshalOptions{Deterministic: true}.Marshal(bare)
	if err != nil {
		return nil, fmt.Errorf("encode command: %w", err)
	}
	if e.cfg.Secrets != nil {
		return e.cfg.Secrets.Digest(raw)[:digestBytes], nil
	}
	sum := sha256.Sum256(raw)
	return sum[:digestBytes], nil
}

// Error reasons exchanged between servers. Clients see them only once retries end.
const (
	reasonNoLeader  = "NO_LEADER"
	reasonNotLeader = "NOT_LEADER"
	reasonUnknown   = "UNKNOWN_OUTCOME"
	reasonBusy      = "BACKPRESSURE"
	reasonTooLarge  = "TOO_LARGE"
)

// transportError converts replica errors to their gRPC form.
func transportError(err error) error {
	var apiErr *errs.Error
	switch {
	case err == nil:
		return nil
	case errors.As(err, &apiErr):
		return err
	case errors.Is(err, replica.ErrUnknownOutcome):
		// Checked first because it may wrap the errors below.
		return errs.New(codes.Unavailable, reasonUnknown, "%w", err)
	case errors.Is(err, replica.ErrNotLeader), errors.Is(err, replica.ErrClosed):
		return errs.New(codes.Unavailable, reasonNotLeader, "%w", err)
	case errors.Is(err, replica.ErrBusy):
		return errs.New(codes.ResourceExhausted, reasonBusy, "%w", err).WithHint("reduce the write rate")
	case errors.Is(err, replica.ErrTooLarge):
		return errs.New(codes.InvalidArgument, reasonTooLarge, "%w", err)
	}
	return err
}

// hadNoEffect reports whether err guarantees that the attempt will never take
// effect.
func hadNoEffect(err error) bool {
	if errors.Is(err, replica.ErrUnknownOutcome) {
		return false
	}
	for _, e := range []error{
		replica.ErrNotLeader, replica.ErrClosed, replica.ErrBusy, replica.ErrTooLarge, errLeaderUnknown, errUnreachable,
	} {
		if errors.Is(err, e) {
			return true
		}
	}
	switch errs.Reason(err) {
	case reasonNotLeader, reasonBusy, reasonTooLarge:
		return true
	}
	return false
}

// retriableWrite reports whether a retry could succeed. Request numbers make every
// retry safe.
func retriableWrite(err error) bool {
	switch {
	case errors.Is(err, replica.ErrBusy), errors.Is(err, replica.ErrTooLarge):
		return false
	case errors.Is(err, replica.ErrNotLeader), errors.Is(err, replica.ErrUnknownOutcome), errors.Is(err, replica.ErrClosed),
		errors.Is(err, errLeaderUnknown), errors.Is(err, errUnreachable):
		return true
	}
	switch errs.Code(err) {
	case codes.Unavailable, codes.Canceled, codes.DeadlineExceeded, codes.Aborted:
		return true
	}
	return false
}

// unknownOutcome returns the error for a write that may have taken effect.
func unknownOutcome(err error) error {
	code := codes.Unavailable
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		code = errs.Code(err)
	}
	return errs.New(code, reasonUnknown, "the write was sent but its outcome is unknown: %w", err).
		WithHint("it is safe to retry with the same request number").WithRetry(time.Second)
}

// resultError returns the error for a rejected command, or nil.
func resultError(r *commandv1.Result) error {
	if r.GetCode() == commandv1.Code_CODE_OK {
		return nil
	}
	e := errs.New(codes.Code(r.GetCode()), r.GetReason(), "%s", r.GetMessage())
	e.Hint = r.GetHint()
	return e
}
