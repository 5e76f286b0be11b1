package requests

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/local/requests/inspector"
	"trivet/local/requests/verdict"
)

// Values of --baseline other than an address.
const baselineCluster, baselineRecording = "cluster", "recording"

// baselineTimeout is how much longer than in the recording the baseline may take to answer.
const baselineTimeout = 30 * time.Second

// A baseline is what --diff compares the user's build with.
type baseline struct {
	// build is nil for the recording.
	build *verdict.Build
	// summary is the first line of the output.
	summary string
	close   func()
}

// openBaseline returns the baseline that --baseline names. The default is the cluster's build if
// that can be reached, and otherwise the recording.
func (o *replayOptions) openBaseline(ctx context.Context, a *cli.App, h *inspector.History, requests []*inspector.Request) (baseline, error) {
	b := baseline{summary: "Comparing your build with the recording.", close: func() {}}
	reads := slices.DeleteFunc(slices.Clone(requests), func(r *inspector.Request) bool { return verdict.IsWrite(r.Method) })
	switch {
	case !o.rules.Diff || o.baseline == baselineRecording:
		return b, nil
	case len(reads) == 0:
		b.summary = "Comparing your build with the recording, because a write is sent to no other build."
		return b, nil
	case o.baseline != "" && o.baseline != baselineCluster:
		to, _ := inspector.ParseAddress(o.baseline) // completeRules has checked it
		b.build = newLiveBuild(h, "the baseline", func(ctx context.Context, _ *inspector.Request) (net.Conn, error) { return to.Dial(ctx) })
		b.build.CountRoundTrips = countInSessions(h)
		b.summary = fmt.Sprintf("Comparing your build with the one on %s, which gets each request twice.", to.Address)
		return b, nil
	}
	pool, pod, err := openPod(ctx, a, reads)
	if err == nil && o.sendsToWorkload(ctx, a, h, pool, reads[0]) { // which would agree with itself
		pod.Close()
		pool.Close()
		err = fmt.Errorf("the program that gets the replay is %s itself", reads[0].Workload)
	}
	switch {
	case err != nil && (o.baseline == baselineCluster || ctx.Err() != nil):
		return b, fmt.Errorf("cannot compare with the cluster: %w", err)
	case err != nil:
		b.summary = fmt.Sprintf("Comparing your build with the recording, in which the data may be out of date. The cluster is not used: %s.", errs.From(err).Message)
		return b, nil
	}
	b.build = newLiveBuild(h, "the cluster", func(ctx context.Context, r *inspector.Request) (net.Conn, error) {
		return pod.DialApplication(ctx, uint16(r.Port))
	})
	b.build.CountRoundTrips = func(ctx context.Context, _ *inspector.Request, during func()) map[string]int {
		counts := map[string]int{}
		for port, n := range pod.CountRoundTrips(ctx, during) {
			counts[fmt.Sprint(":", port)] = int(n)
		}
		return counts
	}
	b.summary = fmt.Sprintf("Comparing your build with pod %s, which gets each request twice.", pod.Name())
	b.close = func() { pod.Close(); pool.Close() }
	return b, nil
}

// sendsToWorkload reports whether the user's build is the very program that r was caught from,
// as after a fix and a restart under "trivet dev".
func (o *replayOptions) sendsToWorkload(ctx context.Context, a *cli.App, h *inspector.History, pool *client.Pool, r *inspector.Request) bool {
	if o.address == "" && h.HasReceiver(r) {
		return false
	}
	to, _ := inspector.ParseAddress(cmp.Or(o.address, strconv.Itoa(r.Port))) // sending reports the error
	return cli.IsLocalhost(to.Address) && slices.ContainsFunc(a.ListLocalPorts(ctx, pool, r.Namespace, r.Workload), func(port uint16) bool {
		return strings.HasSuffix(to.Address, fmt.Sprint(":", port))
	})
}

// reachedOriginal reports whether r went to its workload by default, as when "trivet run" has failed.
// It asks only a running "trivet dev", because a replay must not otherwise wait for a cluster.
func (o *replayOptions) reachedOriginal(ctx context.Context, a *cli.App, h *inspector.History, r *inspector.Request) bool {
	if o.address != "" || cli.CheckDevRunning(filepath.Dir(a.Getenv("TRIVET_CONFIG"))) != nil {
		return false
	}
	pool, err := a.Dial(ctx)
	if err != nil {
		return false
	}
	defer pool.Close()
	return o.sendsToWorkload(ctx, a, h, pool, r)
}

// openPod returns a pod of the workload that requests are for. The caller must close it, and then the pool.
func openPod(ctx context.Context, a *cli.App, requests []*inspector.Request) (*client.Pool, *client.Pod, error) {
	r := requests[0]
	isForOther := func(o *inspector.Request) bool {
		return o.Cluster != r.Cluster || o.Namespace != r.Namespace || o.Workload != r.Workload
	}
	switch c, err := a.Context(); {
	case r.Workload == "":
		return nil, nil, errors.New("the file names no workload")
	case slices.ContainsFunc(requests, isForOther):
		return nil, nil, errors.New("the file is for several workloads")
	case err != nil:
		return nil, nil, err
	case r.Cluster != c.DescribeCluster(): // its credentials must not reach a namesake in another cluster
		return nil, nil, fmt.Errorf("the requests belong to the %s", r.Cluster)
	}
	ctx, cancel := a.Timeout(ctx)
	defer cancel()
	pool, err := a.Dial(ctx)
	if err != nil {
		return nil, nil, err
	}
	pod, err := pool.OpenPod(ctx, client.PodOptions{Namespace: r.Namespace, Workload: r.Workload, Verbs: []client.Verb{client.VerbConnect}})
	if err == nil && pod.SubstituteWorkload() != "" {
		pod.Close()
		err = fmt.Errorf("%s has no pods", r.Workload)
	}
	if err != nil {
		pool.Close()
		return nil, nil, err
	}
	return pool, pod, nil
}

// newLiveBuild returns a baseline that lacks only CountRoundTrips.
func newLiveBuild(h *inspector.History, name string, dial func(context.Context, *inspector.Request) (net.Conn, error)) *verdict.Build {
	return &verdict.Build{Name: name, Send: func(ctx context.Context, r *inspector.Request) (inspector.Detail, error) {
		sendCtx, cancel := context.WithTimeout(ctx, r.Duration+baselineTimeout)
		defer cancel()
		d, err := h.SendOver(sendCtx, r, func(ctx context.Context) (net.Conn, error) { return dial(ctx, r) })
		if err != nil && ctx.Err() == nil {
			return d, errs.Errorf(codes.Unavailable, "%s does not answer: %s", name, errs.From(err).Message).
				WithHint("to compare with the recording instead, add --baseline %s", baselineRecording)
		}
		return d, err
	}}
}

// countInSessions returns a [verdict.Build.CountRoundTrips] for a program under "trivet run".
func countInSessions(h *inspector.History) func(context.Context, *inspector.Request, func()) map[string]int {
	return func(ctx context.Context, r *inspector.Request, during func()) map[string]int {
		return h.CountRoundTrips(ctx, r.Destination, during)
	}
}
