package catch

import (
	"context"
	"fmt"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/client/capture"
	"trivet/internal/errs"
	"trivet/internal/timing/retry"
)

const (
	// noticeDelay is how long a reloader may take to notice an edit. Django looks once a second, and nodemon waits as long.
	noticeDelay = 1500 * time.Millisecond
	// reloadTimeout is how long a program may take to listen again after an edit, and reloadInterval the time between attempts.
	reloadTimeout, reloadInterval = 20 * time.Second, 200 * time.Millisecond
)

// A Dialer connects to the workloads of a context with [client.Context.OwnPrograms], past any intercept.
// It is not safe for concurrent use.
type Dialer struct {
	Pool *client.Pool

	// pod is nil, or a pod of to.
	pod       *client.Pod
	to        capture.Destination
	hasDialed bool
}

// Dial connects to a workload. It waits for a program that is reloading, or a container that is being replaced.
func (d *Dialer) Dial(ctx context.Context, to capture.Destination) (net.Conn, error) {
	// Right after an edit, the earlier build would still answer, and agree with itself.
	if !d.hasDialed {
		d.hasDialed = true
		_ = retry.Sleep(ctx, noticeDelay) // the dial checks ctx
	}
	waitCtx, cancel := context.WithTimeout(ctx, reloadTimeout)
	defer cancel()
	for {
		conn, err := d.dialOnce(waitCtx, to)
		if err == nil || ctx.Err() != nil {
			return conn, err
		}
		d.Close() // the next pod may be another one
		if retry.Sleep(waitCtx, reloadInterval) != nil {
			cause := errs.From(err).Message
			return nil, errs.Errorf(codes.FailedPrecondition, "cannot reach %s on port %d: %s", to.Workload, to.Port, cause).
				WithHint("see whether it has started; if your build listens elsewhere, add --to PORT to the replay")
		}
	}
}

func (d *Dialer) dialOnce(ctx context.Context, to capture.Destination) (_ net.Conn, err error) {
	if d.pod == nil || d.to != to {
		d.Close()
		// A program shares localhost with the user's other services, among which a stranger's file must not choose.
		if !slices.Contains(listTCPPorts(ctx, d.Pool, to.Namespace, to.Workload), fmt.Sprint(to.Port, "/TCP")) {
			return nil, fmt.Errorf("'trivet list -n %s' does not show it with that port", errs.ShellQuote(to.Namespace))
		}
		d.to = to
		opts := client.PodOptions{Namespace: to.Namespace, Workload: to.Workload, Verbs: []client.Verb{client.VerbConnect}}
		d.pod, err = d.Pool.OpenPod(ctx, opts)
		if err != nil {
			return nil, err
		}
	}
	return d.pod.DialApplication(ctx, uint16(to.Port))
}

// Close ends the connections, and leaves the pool open.
func (d *Dialer) Close() {
	if d.pod != nil {
		d.pod.Close()
		d.pod = nil
	}
}
