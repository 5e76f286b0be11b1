package intercept

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/spf13/pflag"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/local/runsession"
)

const (
	// interceptIDVariable passes the first intercept's ID to the command.
	interceptIDVariable = "TRIVET_INTERCEPT_ID"
	// listenGrace is the time after which a command that does not listen gets a warning.
	listenGrace = 10 * time.Second
	// leaveTime is the time that a command of "trivet exec" gets beyond the grace period to report its exit.
	leaveTime = 5 * time.Second
)

// notify catches signals until the job has ended.
func (rt *Runtime) notify(signals ...os.Signal) <-chan os.Signal {
	c, stop := catch(signals...)
	rt.DeferLast(stop) // so that a repeated signal does not cut the cleanup short
	return c
}

// runCommand runs the job's command and returns its exit code as a [cli.ExitStatus]. If the
// job ends first, it stops the command and returns the cause.
func (rt *Runtime) runCommand(ctx context.Context, setup runsession.Setup) error {
	signals := rt.notify(forwardedSignals...)
	if ctx.Err() != nil {
		return exitStatus(ctx)
	}
	command := &rt.options.command
	p, err := command.Start(rt.app, setup)
	if err != nil {
		return err
	}
	rt.report.started(p.tree.Pid, command.Args[0])
	running, stop := context.WithCancel(context.Background())
	var stopped error
	var wg sync.WaitGroup
	wg.Go(func() {
		defer stop()
		stopped = rt.watchCommand(running)
	})
	code, err := p.Supervise(running, signals, rt.Warn)
	stop()
	wg.Wait()
	if err != nil {
		return err
	}
	rt.report.exited(p.tree.Pid, code)
	return cmp.Or[error](stopped, cli.ExitStatus(code))
}

// watchCommand returns the reason why trivet must stop the command, or nil once ctx is done.
func (rt *Runtime) watchCommand(ctx context.Context) error {
	for listenDue := time.After(listenGrace); ; {
		select {
		case <-rt.ended:
			return cmp.Or[error](rt.err, cli.ExitStatus(0))
		case <-rt.report.stream.broken:
			return cli.ExitStatus(128 + int(rt.report.stream.brokenBy))
		case <-listenDue:
			for _, i := range rt.Intercepts {
				rt.checkListeners(i)
			}
		case <-ctx.Done():
			return nil
		}
	}
}

// hashSettings returns [runsession.Info.Settings]. notice describes the flags that a project file has set.
func hashSettings(a *cli.App, flags *pflag.FlagSet, job Job, notice string) string {
	c, _ := a.Context() // if it is invalid, the start fails
	h := sha256.New()
	fmt.Fprintln(h, c.Name, c.Namespace, job.Workload, job.Command, notice)
	flags.VisitAll(func(f *pflag.Flag) {
		// The background process gets other values for these.
		if f.Name != "detach" && f.Name != "trust" && f.Name != "output" && f.Name != "timeout" {
			fmt.Fprintln(h, f.Name, f.Value)
		}
	})
	return fmt.Sprintf("%x", h.Sum(nil))
}

// openToCommands prepares a job for "trivet exec" and "trivet stop".
func (rt *Runtime) openToCommands(specs []client.InterceptSpec, settings string) {
	rt.server = runsession.NewServer()
	rt.info = runsession.Info{
		Workloads: render.Map(specs, func(s client.InterceptSpec) string { return WorkloadName(s.Workload) }),
		Settings:  settings, Log: runsession.OwnLog(), Dir: workDir(), Started: time.Now(),
	}
	rt.report.observe = func(e client.Event) {
		if e.Kind == client.EventWarning || e.Kind == client.EventRefused || countsMissed(e) {
			rt.server.Warn(&errs.Error{Message: e.Message, Hint: e.Hint})
		}
	}
}

// serveCommands lets other commands join the job.
func (rt *Runtime) serveCommands(setup runsession.Setup) error {
	dir, err := rt.app.StateDir()
	if err == nil {
		c, _ := rt.app.Context() // the start has used it
		rt.info.Namespace, rt.info.Cluster = rt.Pod.Namespace, c.DescribeCluster()
		err = rt.server.Serve(dir, rt.info, setup, func() { rt.End(nil) })
	}
	if err == nil {
		return nil
	}
	err = fmt.Errorf("'trivet exec' and 'trivet stop' will not find this session: %w", err)
	if len(rt.options.command.Args) == 0 {
		return err
	}
	rt.Warn(err)
	return nil
}

// finishCommands ends the commands that have joined, and delivers the last responses of all.
func (rt *Runtime) finishCommands(ctx context.Context) {
	if rt.server != nil {
		graceCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), grace+leaveTime)
		defer cancel()
		rt.server.EndCommands(graceCtx, rt.failure())
	}
	if rt.Session != nil {
		rt.Session.Drain(ctx) // returns at once after a signal
	}
}
