package intercept

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/local/network/sidecar"
	"trivet/local/session"
)

// socketTimeout limits one exchange with an intercept process.
const socketTimeout = 2 * time.Second

func newCreateCmd(a *cli.App) *cobra.Command {
	var o Options
	cmd := &cobra.Command{
		Use:   "create [NAME] --port LOCAL[:REMOTE] [flags] [-- COMMAND...]",
		Short: "Intercept a workload",
		Long: `Intercept a workload.

New connections to the workload's port REMOTE are forwarded to localhost:LOCAL.
REMOTE is the name or number of a Service port or a container port. It is
optional if the workload exposes one port, or has a port numbered LOCAL.
Repeat --port to intercept several ports.

NAME is the workload, or an entry of the nearest trivet.yaml, which supplies the
flags that are not given. With --workload, NAME only names the intercept.

With --http-header, --http-path, --http-method or --key, only matching HTTP and
gRPC requests are forwarded, so several people can share a port. A header value
that contains .+ or one of ^$*?()[]{}|\ is a regular expression.

The command runs in the foreground, prints one line per HTTP request,
reconnects if a server fails, and removes the intercept when it exits.
To inspect and replay the requests, use "trivet requests" or "trivet ui requests".

If COMMAND is given, it runs with the workload's environment variables and
TRIVET_INTERCEPT_ID. When it exits, trivet removes the intercept and exits with
the same code. Variables that describe the image, such as PATH, are ignored.
Those that can load code, such as BASH_ENV, are withheld and listed in a
warning. Use --allow-env to pass them.

With -o jsonl, each line is one event: project, created, connected,
reconnecting, renewed, waiting, active, summary, ready, no-agent, request,
omitted, connection, closed, holding, refused, resumed, fallback, note, warning,
failed, removed, started or exited.`,
		Example: `  # Forward the traffic of workload api to local port 8080
  trivet intercept create api --port 8080

  # Run a local build with the workload's environment for up to two hours
  trivet intercept create api -n shop -p 8080:http --for 2h -- go run .

  # Take only your own requests
  trivet intercept create api -p 8080 --http-header x-dev=me

  # Intercept two ports
  trivet intercept create api -p 8080:http -p 9001:admin

  # Intercept a UDP port
  trivet intercept create dns -p 5353:53/UDP`,
		Args: func(cmd *cobra.Command, args []string) error {
			if names, _ := splitAtDash(cmd, args); len(names) > 0 {
				return cli.OneArg("a NAME")(cmd, names)
			}
			return nil
		},
		ValidArgsFunction: cli.CompleteFirstArg(a.CompleteWorkloads()),
		RunE: func(cmd *cobra.Command, args []string) error {
			names, command := splitAtDash(cmd, args)
			if cmd.ArgsLenAtDash() >= 0 && len(command) == 0 {
				return render.Usagef("missing command after --").WithHint("specify a command to run, or omit --")
			}
			if len(names) > 0 {
				o.argument = names[0]
			}
			// Such a container can be intended: it receives the traffic on a published port.
			warn := func(err error) { PrintWarning(a, err) }
			if err := sidecar.CheckNative(command, []string{"trivet", "run", "FLAGS"}, warn); err != nil {
				warn(err)
			}
			return o.Run(a, cmd, Job{Command: command})
		},
	}
	o.AddFlags(a, cmd)
	return cmd
}

func splitAtDash(cmd *cobra.Command, args []string) (before, after []string) {
	if n := cmd.ArgsLenAtDash(); n >= 0 {
		return args[:n], args[n:]
	}
	return args, nil
}

// runDetached reruns the command in the background without --detach and returns once the
// intercepts are active. The process exits when they are deleted. settings is empty unless
// the command is "trivet run".
func runDetached(ctx context.Context, a *cli.App, job Job, specs []client.InterceptSpec, settings string, quiet bool) error {
	stateDir, _ := a.StateDir() // without one, the log is a temporary file
	// An IDE repeats its task before every launch.
	if s := findSession(ctx, a, stateDir, settings); s != nil {
		return reportRunning(ctx, a, s, specs[0].Name, quiet)
	}
	a.AwaitSignIn(ctx) // the background process has no terminal
	args := slices.DeleteFunc(slices.Clone(a.Args), func(arg string) bool {
		return arg == "--detach" || strings.HasPrefix(arg, "--detach=")
	})
	args = append(args, "--output", "jsonl", "--timeout", cmp.Or(a.Flags.Timeout, activeTimeout).String())
	child, err := session.DetachedCommand(args)
	if err != nil {
		return err
	}
	// The background process reports a context that cannot be loaded.
	if c, err := a.Context(); err == nil && job.Elevate != nil {
		release, err := job.Elevate(ctx, cmp.Or(specs[0].Namespace, c.Namespace), child)
		if err != nil {
			return err
		}
		defer release()
	}
	p, err := session.StartDetached(ctx, stateDir, specs[0].Name, child)
	if err != nil {
		return err
	}
	return render.Object(a.Printer(), p, func(w io.Writer) error {
		for _, warning := range p.Warnings {
			PrintWarning(a, &errs.Error{Message: warning.Message, Hint: warning.Hint})
		}
		var stop []string
		for _, spec := range specs {
			stop = append(stop, strings.Join(slices.Concat([]string{"trivet stop", spec.Name}, render.Map(a.ClusterArgs(), errs.ShellQuote)), " "))
		}
		usage := "to stop: " + strings.Join(stop, "; ")
		if settings != "" {
			usage = describeUsage(ctx, a, p.Pid)
		}
		if !quiet {
			fmt.Fprintf(w, "%s\nrunning in the background (log %s); %s\n", strings.Join(p.Summary, "\n"), p.Log, usage)
		}
		return nil
	})
}

// findSession returns a running session with the given settings, or nil.
func findSession(ctx context.Context, a *cli.App, stateDir, settings string) *session.Session {
	if stateDir == "" || settings == "" {
		return nil
	}
	ctx, cancel := a.LocalTimeout(ctx, socketTimeout)
	defer cancel()
	sessions, _ := session.List(ctx, stateDir) // one that does not answer is of no use
	for _, s := range sessions {
		if s.Settings == settings {
			return s
		}
	}
	return nil
}
