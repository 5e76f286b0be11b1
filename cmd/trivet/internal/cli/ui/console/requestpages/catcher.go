package requestpages

import (
	"context"
	"errors"
	"strings"
	"sync"
	"time"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli/intercept"
	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/local/requests/catch"
	"trivet/local/requests/inspector"
)

const (
	// A catch ends after catchLimit requests or catchTime, because the user may have closed the tab.
	catchLimit, catchTime = 5, 10 * time.Minute
	// catchTimeout allows for the pods to begin watching.
	catchTimeout = 45 * time.Second
)

// A catcher runs the console's catch. A new one replaces the last.
type catcher struct {
	// configure describes the cluster and the user, apart from the pool.
	configure func() (catch.Config, error)
	// readMask returns the names of further credentials.
	readMask func() ([]string, error)
	wg       sync.WaitGroup

	mu      sync.Mutex
	current *catchState // nil if there is none to show
	closed  bool
}

// A catchState is the argument of the "catch" template. Its catcher's mutex guards it.
type catchState struct {
	Spec   catch.Spec
	Until  time.Time
	Caught int
	// Warning is the latest reason why requests may be missed.
	Warning error
	Phase   catchPhase
	// Err is set if the catch has ended before its limits.
	Err error

	cancel context.CancelFunc
}

type catchPhase string

const (
	catchStarting catchPhase = "starting"
	catchWaiting  catchPhase = "waiting"
	catchEnded    catchPhase = "ended"
)

// Conditions describes the requests that the catch waits for.
func (s *catchState) Conditions() string {
	return strings.TrimSuffix(s.Spec.Catch.String()+", "+s.Spec.Filter.String(), ", ")
}

// parseCatch reads the form that starts a catch.
func parseCatch(r *console.Request) (spec catch.Spec, err error) {
	form := r.PostForm
	spec = catch.Spec{Namespace: form.Get("namespace"), Workload: form.Get("workload"), Catch: client.Catch{Limit: catchLimit}}
	if port := form.Get("port"); port != "" {
		spec.Ports = []string{port}
	}
	if route := form.Get("route"); strings.HasPrefix(route, "/") {
		spec.Masking.Routes = []string{route}
		spec.Filter.Paths = []string{intercept.PathPattern(route)}
	}
	if method := form.Get("verb"); method != "" {
		spec.Filter.Methods = []string{method}
	}
	if status := form.Get("status"); status != "" {
		spec.Statuses = []string{status}
	}
	if text := form.Get("slower"); text != "" {
		spec.SlowerThan, err = config.ParseDuration(text)
		if err != nil {
			return spec, render.Usagef("invalid duration %q", text)
		}
	}
	return spec, spec.Validate()
}

// start returns once the pods watch for requests.
func (c *catcher) start(r *console.Request) (console.Result, error) {
	spec, err := parseCatch(r)
	if err != nil {
		return console.Result{}, err
	}
	spec.Masking.Fields, err = c.readMask()
	if err != nil {
		return console.Result{}, err
	}
	cfg, err := c.configure()
	if err != nil {
		return console.Result{}, err
	}
	cfg.Pool, err = r.PoolWith(catchRoles...)
	if err != nil {
		return console.Result{}, err
	}
	select {
	case err = <-c.launch(cfg, spec):
	case <-r.Context().Done():
		// The workload may have no pods yet. The inspector shows that the catch is starting.
	}
	return console.Result{Location: r.Link("requests")}, err
}

var catchRoles = []client.Role{client.RoleOperator, client.RoleClient}

// launch runs a catch in the background. The channel receives nil when it is ready, or else why
// it has ended.
func (c *catcher) launch(cfg catch.Config, spec catch.Spec) <-chan error {
	started := make(chan error, 2) // for Ready and for the end
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		started <- context.Canceled
		return started
	}
	c.stopLocked()
	ctx, cancel := context.WithTimeout(context.Background(), catchTime)
	s := &catchState{Spec: spec, Until: time.Now().Add(catchTime), Phase: catchStarting, cancel: cancel}
	c.current = s
	change := func(f func()) {
		c.mu.Lock()
		defer c.mu.Unlock()
		f()
	}
	c.wg.Go(func() {
		defer cancel()
		err := catch.Run(ctx, cfg, spec, catch.Handler{
			Ready: func([]client.InterceptStatus) {
				change(func() { s.Phase, s.Warning = catchWaiting, nil })
				started <- nil
			},
			Match: func(inspector.Detail) error {
				change(func() { s.Caught++ })
				return nil
			},
			Recover: func() { change(func() { s.Warning = nil }) },
			Warn:    func(err error) { change(func() { s.Warning = suggestCommand(err, spec) }) },
		})
		change(func() {
			s.Phase = catchEnded
			if !errors.Is(ctx.Err(), context.DeadlineExceeded) {
				s.Err = err
			}
		})
		started <- err
	})
	return started
}

func (c *catcher) stopLocked() {
	if c.current != nil {
		c.current.cancel()
	}
	c.current = nil
}

func (c *catcher) stop(*console.Request) (console.Result, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stopLocked()
	return console.Result{}, nil
}

// state returns a copy of the latest catch's state, or nil.
func (c *catcher) state() *catchState {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.current == nil {
		return nil
	}
	return new(*c.current)
}

func (c *catcher) close() {
	c.mu.Lock()
	c.closed = true
	c.stopLocked()
	c.mu.Unlock()
	c.wg.Wait()
}

// suggestCommand completes the hint of a warning that suggests --reconnect, which only the command has.
func suggestCommand(warning error, spec catch.Spec) error {
	e := errs.From(warning)
	if e.Hint != client.ReconnectHint {
		return warning
	}
	return e.WithHint("%s; to do so, run: trivet catch %s -n %s --reconnect",
		e.Hint, errs.ShellQuote(spec.Workload), errs.ShellQuote(spec.Namespace))
}
