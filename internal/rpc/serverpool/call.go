package serverpool

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/timing/retry"
)

// maxRetryAfter caps the retry delay that a server can request.
const maxRetryAfter = time.Second

// A Func makes one attempt at an operation on one server. Its context is
// canceled when it returns, which closes any streams it has opened.
type Func func(ctx context.Context, conn *Conn) error

// Do calls fn, and calls it again on the next server for as long as it fails
// with Unavailable. It gives up when ctx is done or [Pool.Current] fails. In that
// case it returns the last Unavailable error, if any, because that is more
// informative than a timeout.
func (p *Pool) Do(ctx context.Context, fn Func) error {
	var backoff retry.Backoff
	var conn *Conn
	var unavailable error
	for failures := 1; ; failures++ {
		var err error
		if conn, err = p.Next(ctx, conn); err != nil {
			return cmp.Or[error](unavailable, errs.From(err))
		}
		attemptCtx, cancel := context.WithCancel(ctx)
		err = conn.use(func() error { return fn(attemptCtx, conn) })
		cancel()
		switch {
		case err == nil:
			return nil
		case hasEnded(ctx):
			return cmp.Or(unavailable, err)
		case errs.Code(err) != codes.Unavailable:
			return err
		}
		unavailable = err
		delay := backoff.Next()
		// One server's request to wait says nothing about the others until they have failed too.
		if failures >= len(p.servers) {
			delay = max(delay, min(errs.From(err).RetryAfter, maxRetryAfter))
		}
		if retry.Sleep(ctx, delay) != nil {
			return unavailable
		}
	}
}

// explainTimeout says what is known about a call that timed out without a word from its server.
func explainTimeout(conn *Conn, err error) error {
	e := errs.From(err)
	if e == nil || e.Code != codes.DeadlineExceeded || e.Reason != errs.CodeName(e.Code) || e.Hint != "" {
		return err
	}
	problem := "did not answer in time"
	if !conn.serving.Load() {
		problem = "is not ready, and no other server could take the request"
	}
	return errs.Errorf(e.Code, "server %s %s: %w", conn, problem, err).WithHint("run `trivet status` to see why")
}

// hasEnded reports whether ctx is done or past its deadline. gRPC reads the clock itself, so on
// a busy machine a call can time out before the timer of its context has fired.
func hasEnded(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	overdue := ok && !time.Now().Before(deadline)
	return overdue || ctx.Err() != nil
}

// Invoke makes a unary RPC with the failover of [Pool.Do]. The request may be
// delivered more than once. Errors are of type [*errs.Error].
func (p *Pool) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, p.cfg.CallTimeout)
		defer cancel()
	}
	return p.Do(ctx, func(ctx context.Context, conn *Conn) error {
		return explainTimeout(conn, conn.Invoke(ctx, method, args, reply, opts...))
	})
}

// NewStream opens a stream on the current server. The stream is not reopened if
// that server fails; use [Pool.Do] or [Pool.RunStream] for that.
func (p *Pool) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	conn, err := p.Current(ctx)
	if err != nil {
		return nil, fmt.Errorf("open stream: %w", err)
	}
	return conn.NewStream(ctx, desc, method, opts...)
}
