package intercept

import (
	"crypto/sha256"
	"fmt"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"trivet/client"
	"trivet/client/capture"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/output/render"
	"trivet/internal/sys/timerslack"
	"trivet/local/session"
)

// An Invocation is a job together with what its command line says about the flags.
type Invocation struct {
	session.Job
	// Workload is the command's argument, which overrides the project file.
	Workload string
	// PortOptional allows running without an intercept.
	PortOptional bool
	// Validate checks further flags after the project file has been applied.
	Validate func() error
}

// ParseJob returns a job with the arguments [WORKLOAD] [-- COMMAND...].
func ParseJob(cmd *cobra.Command, args []string) (job Invocation, err error) {
	job.Workload, job.Command, err = cli.CutWorkload(cmd, args)
	if err == nil && cmd.ArgsLenAtDash() >= 0 && len(job.Command) == 0 {
		err = render.Usagef("missing command after --").WithHint("specify a command to run, or omit --")
	}
	return job, err
}

// Run creates the intercepts and prints their events until they end, a signal arrives, or
// the job's command exits. It then removes them.
func (o *Options) Run(a *cli.App, cmd *cobra.Command, job Invocation) error {
	timerslack.Raise()
	targets, notice, err := o.loadTargets(a, cmd, job)
	if err != nil {
		return err
	}
	report := newReporter(a, o.verbosity(), len(job.Command) > 0 || o.detach, len(targets) > 1)
	defer report.queue.Flush()
	if notice != "" {
		report.Event(client.Event{Kind: eventProject, Message: notice})
	}
	specs := make([]client.InterceptSpec, len(targets))
	for i, t := range targets {
		specs[i], err = t.buildSpec(job)
		if err != nil {
			return err
		}
	}
	specs[0].Container = o.Pod.Container() // the pod's flags concern the first workload
	if err := o.validate(job); err != nil {
		return err
	}
	var settings string
	if job.Launch != nil {
		settings = hashSettings(a, cmd.Flags(), job, notice)
	}
	if o.detach {
		return runDetached(cmd.Context(), a, job, specs, settings, o.quiet)
	}
	if err := a.RequireStreamingFormat(cmd); err != nil {
		return err
	}
	selectOwnKey(targets, specs)
	return session.Run(cmd.Context(), job.Job, session.Config{
		Host: a, Console: NewConsole(a), Reporter: summarizer{reporter: report, app: a, project: o.project},
		Specs: specs, Pod: o.Pod, Route: o.route, UserName: client.UserName(a.Getenv), Settings: settings,
		NoCapture: o.noCapture, HasTimeout: a.Flags.Timeout != 0,
		Masking: capture.Masking{Fields: o.mask, Routes: o.target.filter.Routes()},
	})
}

// selectOwnKey narrows the intercepts without conditions to the user's requests. specs has one element for each target.
func selectOwnKey(targets []*target, specs []client.InterceptSpec) {
	for i, t := range targets {
		if t.filter.takesOwn(specs[i]) {
			specs[i].Filter.Key = session.OwnKey
		}
	}
}

// hashSettings returns [runsession.Info.Settings]. notice describes the flags that a project file has set.
func hashSettings(a *cli.App, flags *pflag.FlagSet, job Invocation, notice string) string {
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

// EndAbandoned removes the intercepts of dead processes from the cluster that [Options.Run]
// would use. It reads the configuration at once, and acts when wait has returned.
func (o *Options) EndAbandoned(a *cli.App, cmd *cobra.Command, job Invocation, wait func()) error {
	_, _, err := o.loadTargets(a, cmd, job)
	wait()
	if err != nil {
		return err
	}
	return session.EndAbandoned(cmd.Context(), a)
}

// NewConsole returns the streams of a for a user's command.
func NewConsole(a *cli.App) session.Console {
	return session.Console{
		In: a.In, Out: a.Out, Err: a.Err,
		Warn: func(err error) { PrintWarning(a, err) },
		Note: func(text string) { a.Printer().Notef("%s", text) },
	}
}
