package session

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/client/capture"
	"trivet/internal/build"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/internal/timing/retry"
	"trivet/local/files"
	"trivet/local/requests/inspector"
	"trivet/local/runsession/localapi"
	"trivet/local/runsession/sessionlock"
)

const (
	// ActiveTimeout is the default wait for an intercept to become active. It allows
	// for agent startup.
	ActiveTimeout = 30 * time.Second
	// forceWait is how long --force retries. The manager takes 5 s to mark a client as away.
	forceWait, forceInterval = 7 * time.Second, 500 * time.Millisecond
)

// start returns once the intercepts are active.
func (rt *Runtime) start(ctx context.Context, job Job, specs []client.InterceptSpec) error {
	startCtx, cancel := rt.host.TimeoutOr(ctx, ActiveTimeout)
	defer cancel()
	c, err := rt.host.Context()
	if err != nil {
		return err
	}
	stop := rt.report.StartProgress(func() string { return "Waiting for the servers to answer..." })
	rt.Pool, err = client.Dial(startCtx, c, client.Options{PrepareRoute: rt.cfg.Route})
	stop()
	if err != nil {
		return err
	}
	rt.Defer(rt.Pool.Close)
	if err := rt.fillOwnKey(startCtx, c, specs); err != nil {
		return err
	}
	first := specs[0]
	rt.Pod = files.Config{
		Pool: rt.Pool, Namespace: cmp.Or(first.Namespace, c.Namespace), Workload: first.Workload,
		Route: rt.cfg.Route, Command: first.Starting, Warn: rt.Warn, Note: rt.Note, Progress: rt.report.StartProgress,
	}
	if job.Elevate != nil {
		release, err := job.Elevate(ctx, rt.Pod.Namespace, nil)
		if err != nil {
			return err
		}
		rt.Defer(release)
		// The time at a password prompt does not count.
		startCtx, cancel = rt.host.TimeoutOr(ctx, ActiveTimeout)
		defer cancel()
	}
	if specs = slices.DeleteFunc(specs, func(s client.InterceptSpec) bool { return !NeedsIntercept(s) }); len(specs) == 0 {
		return nil // the job only uses the pod, which needs no session
	}
	if err := rt.openSession(startCtx, c, specs); err != nil {
		return err
	}
	if err := rt.createIntercepts(startCtx, job, specs); err != nil {
		return err
	}
	rt.report.Follow(rt.Session, func() { rt.records.Add(rt.Session.ID()) })
	if err := rt.awaitIntercepts(ctx, startCtx, job); err != nil {
		return err
	}
	if NeedsIntercept(first) {
		status := rt.Intercepts[0].Status()
		rt.Pod.Container, rt.Pod.Env = status.Container, status.Environment
	}
	rt.watchIntercepts()
	return rt.serveApplicationAPI()
}

// fillOwnKey puts the user's key into the filters that have [OwnKey].
func (rt *Runtime) fillOwnKey(ctx context.Context, c client.Context, specs []client.InterceptSpec) (err error) {
	for i := range specs {
		if specs[i].Filter.Key != OwnKey {
			continue
		}
		rt.Key, err = c.Key(ctx)
		if err != nil {
			return err
		}
		specs[i].Filter.Key = rt.Key
	}
	return nil
}

func (rt *Runtime) createIntercepts(ctx context.Context, job Job, specs []client.InterceptSpec) error {
	for _, spec := range specs {
		if err := rt.checkLoop(ctx, job, spec); err != nil {
			return err
		}
		if err := rt.createIntercept(ctx, spec); err != nil {
			return err
		}
	}
	return nil
}

// awaitIntercepts waits until the intercepts are active. startCtx is ctx with the deadline of the start.
func (rt *Runtime) awaitIntercepts(ctx, startCtx context.Context, job Job) error {
	for _, i := range rt.Intercepts {
		// A session can run while its workload has no replicas.
		if job.Launch != nil && i.Status().NoReplicas {
			continue // the user has been told, and it becomes active with the first replica
		}
		if err := rt.waitActive(ctx, startCtx, i); err != nil {
			return err
		}
	}
	return nil
}

func (rt *Runtime) openSession(ctx context.Context, c client.Context, specs []client.InterceptSpec) error {
	stateDir, _ := rt.host.StateDir() // serveLocalAPI reports the error
	rt.records = sessionlock.Open(stateDir, c)
	rt.records.EndAbandoned(ctx, rt.Pool)
	var store *capture.Store
	if !rt.cfg.NoCapture {
		store = &capture.Store{Cluster: c.DescribeCluster(), Masking: rt.cfg.Masking}
	}
	s, err := client.OpenSession(ctx, rt.Pool, client.SessionOptions{
		Name: rt.cfg.UserName, Version: build.Version, Namespace: c.Namespace,
		Route: rt.cfg.Route, Capture: store,
	})
	if err != nil {
		return err
	}
	rt.Session = s
	rt.records.Add(s.ID())
	if err := rt.serveLocalAPI(store, specs); err != nil {
		rt.Warn(fmt.Errorf("'trivet replay' and 'trivet ui' will not work with this intercept: %w", err))
	}
	// The session closes first, so that its last requests are saved.
	rt.Defer(func() { rt.records.Release(rt.report.CloseSession(s)) })
	return nil
}

// serveLocalAPI offers the session's requests to the user's other commands.
func (rt *Runtime) serveLocalAPI(store *capture.Store, specs []client.InterceptSpec) error {
	dir, err := rt.host.StateDir()
	if err != nil {
		return err
	}
	mux := http.NewServeMux()
	stopInspector := inspector.Register(mux, inspector.Config{
		StateDir: dir, Store: store, Origins: rt.Session.Origins, Warn: rt.Warn,
		Intercepts: render.Map(specs, func(s client.InterceptSpec) string { return s.Name }),
	})
	stop, err := localapi.Serve(dir, mux)
	if err == nil {
		rt.Defer(stop)
	}
	rt.Defer(stopInspector) // while the socket exists, readers expect further requests
	return err
}

// checkLoop refuses to send a workload's requests to itself, where they would be intercepted again.
func (rt *Runtime) checkLoop(ctx context.Context, job Job, spec client.InterceptSpec) error {
	if !IsLoopback(spec.LocalHost) || (job.HasOwnLocalhost != nil && job.HasOwnLocalhost()) {
		return nil
	}
	taken := rt.host.ListLocalPorts(ctx, rt.Pool, spec.Namespace, spec.Workload)
	for _, p := range append([]client.PortMapping{{Local: spec.LocalPort, Remote: spec.Port}}, spec.ExtraPorts...) {
		if slices.Contains(taken, uint16(p.Local)) {
			return errs.Errorf(codes.InvalidArgument, "localhost:%d is %s itself, not your build", p.Local, spec.Workload).
				WithHint("start your build on another port, and use -p THAT_PORT:%s", cmp.Or(p.Remote, strconv.Itoa(p.Local)))
		}
	}
	return nil
}

func (rt *Runtime) createIntercept(ctx context.Context, spec client.InterceptSpec) error {
	i, err := rt.Session.Intercept(ctx, spec)
	for start := time.Now(); spec.Force && errs.Reason(err) == client.ReasonConflict && time.Since(start) < forceWait; {
		if retry.Sleep(ctx, forceInterval) != nil {
			break
		}
		i, err = rt.Session.Intercept(ctx, spec)
	}
	if err != nil {
		return err
	}
	rt.Intercepts = append(rt.Intercepts, i)
	if !spec.Starting {
		rt.checkListeners(i)
	}
	rt.report.Created(i)
	return nil
}

func (rt *Runtime) checkListeners(i *client.Intercept) {
	for _, err := range i.CheckListeners() {
		rt.report.Event(WarningEvent(i.Spec().Name, err))
	}
}

// waitActive waits for i until startCtx is done. Unless the user has set a timeout, it keeps
// waiting for a workload that has no agent, such as one without replicas.
func (rt *Runtime) waitActive(ctx, startCtx context.Context, i *client.Intercept) error {
	err := i.WaitActive(startCtx)
	if err != nil && !rt.cfg.HasTimeout && i.Status().State == client.StateNoPods {
		err = i.WaitActive(ctx)
	}
	if errs.Reason(err) == client.ReasonDeleted {
		return nil // as after the start, a deletion is no failure
	}
	return err
}

// EndAbandoned removes the intercepts of dead processes from the cluster of host.
func EndAbandoned(ctx context.Context, host Host) error {
	c, err := host.Context()
	if err != nil {
		return err
	}
	ctx, cancel := host.TimeoutOr(ctx, ActiveTimeout)
	defer cancel()
	pool, err := client.Dial(ctx, c, client.Options{})
	if err != nil {
		return err
	}
	defer pool.Close()
	stateDir, err := host.StateDir()
	sessionlock.Open(stateDir, c).EndAbandoned(ctx, pool)
	return err
}
