// Package catch waits for the requests of a workload that fail or are slow, and adds them to
// the history of package inspector.
package catch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/client/capture"
	"trivet/internal/build"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/local/requests/inspector"
	"trivet/local/runsession/sessionlock"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

const (
	// startTimeout is how long the pods may take to begin. It allows for agent startup.
	startTimeout = 30 * time.Second
	closeTimeout = 5 * time.Second
)

// Config describes the cluster and the user.
type Config struct {
	Pool *client.Pool
	// Context is the one that Pool was dialed with.
	Context client.Context
	// StateDir is the CLI's state directory.
	StateDir string
	// UserName and Route are as in [client.SessionOptions].
	UserName string
	Route    client.Route
}

// Spec selects requests. Only Workload is required.
type Spec struct {
	// Namespace and Workload are as in [client.InterceptSpec].
	Namespace, Workload string
	// Ports holds the names or numbers of the workload's ports. The default is its HTTP port or,
	// if their names do not tell which that is, all of its TCP ports.
	Ports  []string
	Filter client.HTTPFilter
	// KeepAll is set if the caller saves the matches to a file, whose masked values the history must then keep.
	KeepAll bool
	// Masking applies to the matches.
	Masking capture.Masking
	// Reconnect is as in [client.InterceptSpec].
	Reconnect bool
	// Catch holds the conditions. [Run] returns at its Limit.
	client.Catch
}

// A Handler receives the progress of [Run], on the goroutine that called it. All fields but Note are required.
type Handler struct {
	// Ready is called once, when the pods have begun to watch. There is a status for each port.
	Ready func([]client.InterceptStatus)
	// Match receives a request that is already in the history. An error ends the catch.
	Match func(inspector.Detail) error
	// Warn receives an error, possibly with a hint, that says why requests are being missed.
	Warn func(error)
	// Note receives each [client.EventIdleConnections].
	Note func(client.Event)
	// Recover is called when the pods watch again after a warning.
	Recover func()
}

// Validate checks s without contacting the cluster.
func (s Spec) Validate() error { return s.intercepts()[0].Validate() }

// intercepts returns one for each port.
func (s Spec) intercepts() (specs []client.InterceptSpec) {
	ports := s.Ports
	if len(ports) == 0 {
		ports = []string{""}
	}
	name := strings.TrimRight(fmt.Sprintf("catch-%.50s", path.Base(s.Workload)), "-._")
	s.Paced = true // to save a large exchange takes longer than to receive it
	for i, port := range ports {
		spec := client.InterceptSpec{
			Name:      name,
			Namespace: s.Namespace,
			Workload:  s.Workload,
			Port:      port,
			Filter:    s.Filter,
			Catch:     &s.Catch,
			Reconnect: s.Reconnect,
		}
		if i > 0 {
			spec.Name += fmt.Sprint("-", i+1)
		}
		specs = append(specs, spec)
	}
	return specs
}

// Run catches requests in a session of its own, which it ends before it returns. It returns nil
// only after spec.Limit matches, and the cause of ctx if that is done first.
func Run(ctx context.Context, cfg Config, spec Spec, h Handler) error {
	if err := spec.Validate(); err != nil {
		return err
	}
	if err := runSession(ctx, cfg, spec, h); err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	return nil
}

func runSession(ctx context.Context, cfg Config, spec Spec, h Handler) error {
	store := &capture.Store{Cluster: cfg.Context.DescribeCluster(), Masking: spec.Masking}
	run, err := inspector.NewRun(cfg.StateDir, store)
	if err != nil {
		return fmt.Errorf("prepare to save requests: %w", err)
	}
	if spec.KeepAll {
		run.KeepEvicted()
	}
	startCtx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	records := sessionlock.Open(cfg.StateDir, cfg.Context)
	records.EndAbandoned(startCtx, cfg.Pool)
	session, err := client.OpenSession(startCtx, cfg.Pool, client.SessionOptions{
		Name: cfg.UserName, Version: build.Version, Namespace: cfg.Context.Namespace, Route: cfg.Route, Capture: store,
	})
	if err != nil {
		return err
	}
	records.Add(session.ID())
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), closeTimeout)
		defer cancel()
		records.Release(session.Close(ctx) == nil) // after a failure, the next catch or intercept removes this one
	}()
	w := &watcher{Handler: h, session: session, run: run, records: records, limit: uint64(max(spec.Limit, 0))}
	w.isOwn = cfg.Context.OwnPrograms
	err = w.start(startCtx, spec)
	// Unlike an intercept, a catch takes no traffic away, so the user need not choose a port.
	if len(spec.Ports) == 0 && errs.Code(err) == codes.InvalidArgument {
		namespace := cmp.Or(spec.Namespace, cfg.Context.Namespace, client.DefaultNamespace)
		spec.Ports = listTCPPorts(startCtx, cfg.Pool, namespace, path.Base(spec.Workload))
		if len(spec.Ports) > 0 {
			err = w.start(startCtx, spec)
		}
	}
	if err != nil {
		return err
	}
	defer w.warnOfLosses()
	return w.watch(ctx, startCtx)
}

// listTCPPorts returns an identifier for each TCP port of a workload, or none if they are not known.
func listTCPPorts(ctx context.Context, pool *client.Pool, namespace, name string) (ports []string) {
	resp, err := operatorsvc.NewOperatorClient(pool).ListWorkloads(ctx, &operatorv1.ListWorkloadsRequest{Namespace: namespace, Name: name})
	if err != nil || len(resp.GetWorkloads()) != 1 {
		return nil
	}
	for _, p := range ListPorts(resp.GetWorkloads()[0]) {
		ports = append(ports, fmt.Sprint(p.Number, "/TCP"))
	}
	slices.Sort(ports)
	return ports
}

// ListPorts returns the names and numbers of the ports at which a catch can wait. w must have its pods' details.
func ListPorts(w *operatorv1.Workload) (ports []client.InterceptPort) {
	add := func(name string, number int, protocol string) {
		if protocol == "TCP" && !slices.ContainsFunc(ports, func(p client.InterceptPort) bool { return p.Number == number }) {
			ports = append(ports, client.InterceptPort{Name: name, Number: number, Protocol: protocol})
		}
	}
	hasApplication := slices.ContainsFunc(w.GetPodDetails(), func(p *operatorv1.Pod) bool { return len(p.GetContainers()) > 1 })
	for _, p := range w.GetPorts() {
		// A mesh's sidecar declares a port for its metrics. In a gateway, the proxy is the application.
		if !hasApplication || !kube.IsMeshProxy(p.GetContainer()) {
			add(p.GetName(), int(p.GetPort()), p.GetProtocol())
		}
	}
	// A container need not declare the port that a Service leads to.
	for _, p := range w.GetServicePorts() {
		if number, err := strconv.Atoi(p.GetTarget()); err == nil {
			add(p.GetName(), number, p.GetProtocol())
		}
	}
	return ports
}

// A watcher turns the events of a session into calls of a Handler.
type watcher struct {
	Handler
	session    *client.Session
	intercepts []*client.Intercept
	run        *inspector.Run
	records    *sessionlock.Records
	limit      uint64
	// matches includes the exchanges that were lost in this process, because the session counts them.
	matches uint64
	ready   bool
	// troubled is set from a warning about the pods until they watch again.
	troubled bool
	// isOwn is set if the workloads are the user's own programs.
	isOwn bool
}

func (w *watcher) start(ctx context.Context, spec Spec) error {
	for _, s := range spec.intercepts() {
		it, err := w.session.Intercept(ctx, s)
		if err != nil {
			return err
		}
		w.intercepts = append(w.intercepts, it)
	}
	return nil
}

func (w *watcher) watch(ctx, startCtx context.Context) error {
	for wait := startCtx; w.limit == 0 || w.matches < w.limit; {
		e, err := w.session.Next(wait)
		switch {
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case err != nil:
			wait, err = ctx, w.checkStart(startCtx)
		default:
			err = w.handle(e)
		}
		if err != nil {
			return err
		}
		if w.ready {
			wait = ctx
		}
	}
	return nil
}

// warnOfLosses gives the final numbers of what was missed.
func (w *watcher) warnOfLosses() {
	for _, it := range w.intercepts {
		for _, err := range it.TakeLosses() {
			w.Warn(err)
		}
	}
}

// checkStart explains why the catch has not begun by the end of ctx. It returns nil if the
// workload has no pods, which are worth waiting for.
func (w *watcher) checkStart(ctx context.Context) error {
	for _, it := range w.intercepts {
		if err := it.WaitActive(ctx); err != nil && it.Status().State != client.StateNoPods {
			return err
		}
	}
	return nil
}

func (w *watcher) handle(e client.Event) error {
	if e.Missed > 0 {
		w.matches += e.Missed
		w.Warn(fmt.Errorf("%d matching requests came too fast to be listed", e.Missed))
	}
	switch e.Kind {
	case client.EventCaught:
		return w.report(e)
	case client.EventActive, client.EventResumed:
		w.checkReady()
	case client.EventRenewed:
		w.records.Add(w.session.ID())
	case client.EventFailed, client.EventRemoved:
		return e.Err
	case client.EventWarning, client.EventNoAgent:
		problem := errs.Errorf(codes.Unavailable, "%s", e.Message).WithHint("%s", e.Hint)
		if e.Err != nil {
			problem.Meta = errs.From(e.Err).Meta // it tells a new problem from a repetition
		}
		w.troubled = true
		w.Warn(problem)
	case client.EventIdleConnections:
		if w.Note != nil {
			w.Note(e)
		}
	case client.EventWaiting:
		if w.ready {
			w.troubled = true
			w.Warn(errors.New("the catch is interrupted and may miss requests: " + e.Message))
		}
	}
	return nil
}

func (w *watcher) checkReady() {
	var statuses []client.InterceptStatus
	for _, it := range w.intercepts {
		if status := it.Status(); status.State == client.StateActive {
			statuses = append(statuses, status)
		}
	}
	switch {
	case len(statuses) < len(w.intercepts):
		return
	case !w.ready:
		w.Ready(statuses)
	case w.troubled:
		w.Recover()
	}
	w.ready, w.troubled = true, false
}

func (w *watcher) report(e client.Event) error {
	w.matches++
	d, err := w.run.Save(e.ID)
	if err == nil && w.isOwn {
		err = w.run.MarkOwn(d.ID)
	}
	switch {
	case errs.Code(err) == codes.NotFound:
		w.Warn(err)
		return nil
	case err != nil:
		return err
	}
	d.NodeStart = e.Start
	for _, pod := range w.intercepts[0].Status().Pods {
		if pod.Name == d.Pod {
			d.Node = pod.Node
		}
	}
	return w.Match(d)
}
