//go:build linux

package load

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"

	"trivet/cluster/consensus/engine"
	"trivet/internal/errs"
	"trivet/test/chaos/check"
)

const (
	// attemptTimeout bounds one attempt on one server.
	attemptTimeout = time.Second
	// writeTimeout bounds all attempts of a write.
	writeTimeout = 8 * time.Second
	// avoidDuration is how long a server is deprioritized after a timeout.
	avoidDuration = time.Second
	// retryDelay is the mean pause between attempts.
	retryDelay = 20 * time.Millisecond
)

// reasonNoLeader marks a request that was not forwarded to a leader and never will
// be.
const reasonNoLeader = "NO_LEADER"

// A callResult is the outcome of an RPC, including its retries.
type callResult struct {
	server, tries int
	result        check.Outcome
	err           error
}

// conns returns the worker's operator connection to each server.
func (w *worker) conns() []*grpc.ClientConn {
	out := make([]*grpc.ClientConn, w.load.cfg.Servers)
	for i := range out {
		out[i] = w.load.cfg.Dialer.Operator(i, w.number)
	}
	return out
}

// pickServer returns a connected server, preferring one other than last, or -1 if
// none is connected.
func (w *worker) pickServer(conns []*grpc.ClientConn, last int) int {
	best := -1
	for _, i := range w.rnd.Perm(len(conns)) {
		if conns[i].GetState() != connectivity.Ready {
			conns[i].Connect()
			continue
		}
		if i != last && time.Now().After(w.avoid[i]) {
			return i
		}
		if best < 0 || best == last {
			best = i
		}
	}
	return best
}

// An rpc makes one call to the server of a connection.
type rpc func(context.Context, *grpc.ClientConn) error

// write sends a write with a new request number, retrying until its outcome is
// known or writeTimeout expires.
func (w *worker) write(ctx context.Context, conns []*grpc.ClientConn, call rpc) callResult {
	w.writes++
	return w.send(ctx, conns, w.writes, -1, call)
}

// resend repeats the previous write, preferably on a server other than last.
func (w *worker) resend(ctx context.Context, conns []*grpc.ClientConn, last int, call rpc) callResult {
	return w.send(ctx, conns, w.writes, last, call)
}

func (w *worker) send(ctx context.Context, conns []*grpc.ClientConn, number uint64, last int, call rpc) callResult {
	ctx, cancel := context.WithTimeout(ctx, writeTimeout)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, engine.MetaRequest, fmt.Sprintf("%s/%d/%d", w.name, number, number))
	out := callResult{server: last, result: check.Failed}
	for {
		i := w.pickServer(conns, out.server)
		if i < 0 {
			if !w.sleep(ctx, retryDelay) {
				return out
			}
			continue
		}
		actx, stop := context.WithTimeout(ctx, attemptTimeout)
		err := call(actx, conns[i])
		stop()
		w.noteTimeout(i, err)
		out.server, out.err = i, err
		out.tries++
		switch result := outcome(err); result {
		case check.OK, check.Conflict:
			out.result = result
			return out
		case check.Unknown:
			out.result = check.Unknown
		case check.Failed:
			if !isTransient(err) {
				// Requests are deduplicated by number, so a permanent error also settles
				// earlier attempts.
				out.result = check.Failed
				return out
			}
		}
		if ctx.Err() != nil || !w.sleep(ctx, retryDelay) {
			return out
		}
	}
}

// noteTimeout deprioritizes the server if err is a timeout.
func (w *worker) noteTimeout(server int, err error) {
	if errs.Code(err) == codes.DeadlineExceeded {
		w.avoid[server] = time.Now().Add(avoidDuration)
	}
}

// outcome classifies the effect of a write that returned err.
func outcome(err error) check.Outcome {
	switch errs.Code(err) {
	case codes.OK:
		return check.OK
	case codes.Aborted:
		if errs.Reason(err) == "CONFLICT" {
			return check.Conflict
		}
		return check.Failed
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
		if errs.Reason(err) == reasonNoLeader {
			return check.Failed
		}
		return check.Unknown
	}
	return check.Failed
}

// isTransient reports whether a retry might succeed.
func isTransient(err error) bool {
	return slices.Contains([]codes.Code{codes.Unavailable, codes.ResourceExhausted}, errs.Code(err)) || errs.Reason(err) == reasonNoLeader
}

// read makes a single read attempt. It returns false if no server is connected.
func (w *worker) read(ctx context.Context, conns []*grpc.ClientConn, level string, call rpc) (callResult, bool) {
	i := w.pickServer(conns, -1)
	if i < 0 {
		return callResult{}, false
	}
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	err := call(metadata.AppendToOutgoingContext(ctx, engine.MetaConsistency, level), conns[i])
	w.noteTimeout(i, err)
	res := callResult{server: i, tries: 1, result: check.OK, err: err}
	if err != nil {
		res.result = check.Failed
	}
	return res, true
}

func errorText(err error) string {
	if err == nil {
		return ""
	}
	return fmt.Sprintf("%s %s: %v", errs.Code(err), errs.Reason(err), err)
}
