//go:build linux

package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"syscall"
	"time"

	"trivet/internal/devenv"
	"trivet/node/traffic/steal"
)

const (
	interceptName  = "demo"
	stepTimeout    = 2 * time.Minute
	sampleRequests = 20
	failOpenLimit  = time.Second
)

// Options configures [Run].
type Options struct {
	// Dir is the working directory.
	Dir string
	// Exe is the path of the trivet binary.
	Exe string
	// Out receives the result of each step.
	Out io.Writer
}

// demo holds the state of one run.
type demo struct {
	opts   Options
	env    *devenv.Env
	report Report

	local     string
	marker    string // the name of the program that runMarker executes
	caught    string // the ID of the request to replay
	intercept *intercept
	ops       *devenv.Operators
}

var errSkipped = errors.New("skipped")

// Run runs the demo. Failed steps are recorded in the report.
func Run(ctx context.Context, o Options) *Report {
	d := &demo{opts: o, marker: fmt.Sprintf("demo-%06x", rand.N(1<<24))}
	d.report.OK = true
	d.run(ctx)
	if err := d.close(); err != nil {
		d.step("Shut down the cluster", func() (string, error) { return "", err })
	}
	return &d.report
}

func (d *demo) run(ctx context.Context) {
	addr, stopLocal, err := serveLocal(backendLocal)
	if err != nil {
		d.step("Start a local HTTP server", func() (string, error) { return "", err })
		return
	}
	defer stopLocal()
	d.local = addr
	for _, s := range d.listSteps() {
		if s.heading != "" {
			fmt.Fprintf(d.opts.Out, "\n%s\n", s.heading)
			continue
		}
		sctx, cancel := context.WithTimeout(ctx, stepTimeout)
		ok := d.step(s.name, func() (string, error) { return s.run(sctx) })
		cancel()
		if !ok {
			return
		}
	}
}

// A plannedStep is either a heading or a named check that returns its findings.
type plannedStep struct {
	heading string
	name    string
	run     func(context.Context) (string, error)
}

func (d *demo) listSteps() []plannedStep {
	signalTraffic := func(sig syscall.Signal) func(context.Context) (string, error) {
		return func(ctx context.Context) (string, error) { return d.stopTraffic(ctx, sig) }
	}
	return []plannedStep{
		{heading: "Start a local cluster (trivet dev)"},
		{name: "Start three servers and a node", run: d.start},

		{heading: "Find what is failing (trivet top, trivet requests catch)"},
		{name: "Record requests", run: d.deployModule},
		{name: "Find the failing route", run: d.findFailingRoute},
		{name: "Catch a failing request", run: d.catchRequest},

		{heading: "Serve the workload locally while things fail (trivet intercept create)"},
		{name: "Share it between two developers", run: d.shareWorkload},
		{name: "Take all of its traffic", run: d.createIntercept},
		{name: "Freeze the node's traffic process", run: signalTraffic(syscall.SIGSTOP)},
		{name: "Kill the node's traffic process", run: signalTraffic(syscall.SIGKILL)},
		{name: "Kill the relay during a download", run: d.download},
		{name: "Kill the leader under load", run: d.killLeader},

		{heading: "Go on with that server dead (trivet requests replay, trivet debug trace)"},
		{name: "Check the intercept", run: d.checkIntercept},
		{name: "Replay the caught request", run: d.replayRequest},
		{name: "End the intercept with Ctrl-C", run: d.removeIntercept},
		{name: "Trace program executions", run: d.traceNode},
	}
}

// step runs and records one step. It reports whether the demo can continue.
func (d *demo) step(name string, f func() (string, error)) bool {
	fmt.Fprintf(d.opts.Out, "  %-35s ", name)
	start := time.Now()
	detail, err := f()
	s := Step{Name: name, OK: err == nil, Detail: detail, Ms: millis(time.Since(start))}
	if errors.Is(err, errSkipped) {
		s.Skipped, s.OK = true, true
	} else if err != nil {
		s.Detail = err.Error()
		d.report.OK = false
	}
	d.report.Steps = append(d.report.Steps, s)
	fmt.Fprintf(d.opts.Out, "%s: %s\n", s.verdict(), s.Detail)
	return s.OK
}

func (d *demo) close() error {
	var all []error
	if d.intercept != nil {
		all = append(all, d.intercept.interrupt())
	}
	if d.ops != nil {
		d.ops.Close()
	}
	if d.env != nil {
		all = append(all, d.env.Close())
	}
	return errors.Join(all...)
}

func (d *demo) start(ctx context.Context) (string, error) {
	env, err := devenv.Start(ctx, devenv.Options{Dir: d.opts.Dir, Servers: 3, Nodes: 1, Modules: true, Operator: true, Exe: d.opts.Exe})
	if err != nil {
		return "", err
	}
	d.env = env
	d.report.StealBackend = env.StealBackend
	d.ops, err = env.Operators(ctx)
	if err != nil {
		return "", err
	}
	detail := fmt.Sprintf("mutual TLS enabled, steal backend %s", env.StealBackend)
	if env.StealReason != "" {
		detail += " (" + env.StealReason + ")"
	}
	return detail, nil
}

// checkBackend sends several requests and checks that want serves all of them.
func (d *demo) checkBackend(ctx context.Context, want string) (string, error) {
	hc := newHTTPClient()
	var sum time.Duration
	for i := range sampleRequests {
		r := sendRequest(ctx, hc, d.env.URLs[i%len(d.env.URLs)])
		d.report.RequestsTotal++
		if r.err != nil || r.backend != want {
			d.report.RequestsFailed++
			return "", errors.Join(fmt.Errorf("request %d of %d was served by %q, want %q", i+1, sampleRequests, r.backend, want), r.err)
		}
		sum += r.end.Sub(r.start)
	}
	name := map[string]string{backendApp: "the application", backendLocal: "the local process"}[want]
	return fmt.Sprintf("%d of %d requests served by %s, mean latency %s", sampleRequests, sampleRequests, name, formatMillis(millis(sum/sampleRequests))), nil
}

func (d *demo) checkIntercepted(ctx context.Context) (string, error) {
	if err := d.waitForBackend(ctx, backendLocal); err != nil {
		return "", err
	}
	return d.checkBackend(ctx, backendLocal)
}

// waitForBackend sends requests until want serves one.
func (d *demo) waitForBackend(ctx context.Context, want string) error {
	hc := newHTTPClient()
	for {
		r := sendRequest(ctx, hc, d.env.URLs[0])
		if r.err == nil && r.backend == want {
			return nil
		}
		if ctx.Err() != nil {
			return fmt.Errorf("no request was served by %q: %w", want, ctx.Err())
		}
	}
}

func (d *demo) createIntercept(ctx context.Context) (string, error) {
	leader, err := d.ops.Leader(ctx)
	if err != nil {
		return "", err
	}
	// The path is fixed so that the demo has a relay to kill.
	i, err := d.startIntercept(ctx, interceptName, d.local, "--attach", d.env.Addresses[leader], "--route", "relay")
	if err != nil {
		return "", err
	}
	d.intercept = i
	if err := i.await(ctx, "active", 0); err != nil {
		return "", err
	}
	return d.checkIntercepted(ctx)
}

func (d *demo) removeIntercept(ctx context.Context) (string, error) {
	i := d.intercept
	d.intercept = nil
	if err := i.interrupt(); err != nil {
		return "", err
	}
	return d.checkBackend(ctx, backendApp)
}

// stopTraffic sends sig to the node's traffic process. New connections must reach
// the application within a second, and be intercepted again once the supervisor has
// restarted the process.
func (d *demo) stopTraffic(ctx context.Context, sig syscall.Signal) (string, error) {
	if d.env.StealBackend != steal.NameSkLookup {
		return "requires the " + steal.NameSkLookup + " backend", errSkipped
	}
	pid, err := d.env.TrafficPID()
	if err != nil {
		return "", err
	}
	if err := syscall.Kill(pid, sig); err != nil {
		return "", fmt.Errorf("signal the traffic process %d: %w", pid, err)
	}
	start := time.Now()
	took, err := d.measureFallback(ctx, start)
	if err != nil {
		return "", err
	}
	if took > failOpenLimit {
		return "", fmt.Errorf("new connections reached the application %s after the signal, want at most %s", took, failOpenLimit)
	}
	if err := d.waitForBackend(ctx, backendLocal); err != nil {
		return "", err
	}
	return fmt.Sprintf("the application took over after %s; intercepted again after %s",
		formatMillis(millis(took)), formatMillis(millis(time.Since(start)))), nil
}

// measureFallback opens a connection every 20 ms until the application serves one.
// It returns how long after start that connection was opened.
func (d *demo) measureFallback(ctx context.Context, start time.Time) (time.Duration, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan request, 64)
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	inFlight := 0
	defer func() {
		cancel()
		for ; inFlight > 0; inFlight-- {
			<-results
		}
	}()
	hc := newHTTPClient()
	for {
		select {
		case <-tick.C:
			if inFlight < cap(results) {
				inFlight++
				go func() { results <- sendRequest(ctx, hc, d.env.URLs[0]) }()
			}
		case r := <-results:
			inFlight--
			if r.err == nil && r.backend == backendApp {
				return r.start.Sub(start), nil
			}
		case <-ctx.Done():
			return 0, fmt.Errorf("no new connection reached the application: %w", ctx.Err())
		}
	}
}
