package intercept

import (
	"context"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/tunnel"
	"trivet/internal/build"
	"trivet/internal/errs"
	"trivet/internal/existing"
	"trivet/internal/render"
	"trivet/proto/telepresence/manager"
)

const (
	// activeTimeout is the default wait for an intercept to become active. It allows
	// for agent startup.
	activeTimeout = 30 * time.Second
	// listenGrace is the time the user's command has to start listening.
	listenGrace = 10 * time.Second
)

// createOptions holds the flags of "intercept create".
type createOptions struct {
	workload, attach string
	ports, allowEnv  []string
	lease            time.Duration
	force, detach    bool
	path, existing   string
	replace          bool
	probeUserAgent   string
	filter           filterOptions
}

func newCreateCmd(a *cli.App) *cobra.Command {
	var o createOptions
	cmd := &cobra.Command{
		Use:   "create NAME --workload WORKLOAD --port LOCAL[:REMOTE] [flags] [-- COMMAND...]",
		Short: "Intercept a workload",
		Long: `Intercept a workload.

New connections to the workload's port REMOTE are forwarded to 127.0.0.1:LOCAL.
REMOTE is the name or number of a Service port or a container port. It is
optional if the workload exposes one port.
Repeat --port to intercept several ports.

With --http-header, --http-path, --http-method or --key, only matching HTTP and
gRPC requests are forwarded, so several people can share a port. A header value
that contains .+ or one of ^$*?()[]{}|\ is a regular expression.

The command runs in the foreground, reconnects if a server fails, and removes
the intercept on Ctrl-C.

If COMMAND is given, it runs with the workload's environment variables and
TRIVET_INTERCEPT_ID. When it exits, trivet removes the intercept and exits with
the same code. Variables known to load code or reconfigure local tools, such as
PATH, LD_PRELOAD and NODE_OPTIONS, are withheld and listed in a warning. Use
--allow-env to pass them.

With -o jsonl, each line is one event: created, connected, reconnecting,
renewed, waiting, active, no-agent, connection, closed, refused, resumed,
fallback, warning, failed, removed, started or exited.`,
		Example: `  # Forward the traffic of workload api to local port 8080
  trivet intercept create api --workload api --port 8080

  # Run a local build with the workload's environment for up to two hours
  trivet intercept create api -w api -n shop -p 8080:http --for 2h -- go run .

  # Take only your own requests
  trivet intercept create api -w api -p 8080 --http-header x-dev=me

  # Intercept two ports
  trivet intercept create api -w api -p 8080:http -p 9001:admin

  # Intercept a UDP port
  trivet intercept create dns -w dns -p 5353:53/UDP`,
		Args: func(cmd *cobra.Command, args []string) error {
			if n := cmd.ArgsLenAtDash(); n >= 0 {
				args = args[:n]
			}
			return cli.OneArg("an intercept NAME")(cmd, args)
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			command := args[1:]
			if cmd.ArgsLenAtDash() >= 0 && len(command) == 0 {
				return cli.Usagef("missing command after --").WithHint("specify a command to run, or omit --")
			}
			spec, err := o.spec(args[0], len(command) > 0)
			if err != nil {
				return err
			}
			if o.detach {
				return runDetached(a, cmd, spec)
			}
			return runIntercept(cmd.Context(), a, o, spec, command)
		},
	}
	f := cmd.Flags()
	f.StringVarP(&o.workload, "workload", "w", "", "Workload `name`, or KIND/NAME such as deploy/web or svc/web")
	cli.CompleteFlag(cmd, "workload", a.CompleteWorkloads())
	f.StringArrayVarP(&o.ports, "port", "p", nil, "Port mapping as `LOCAL[:REMOTE]` (repeatable)")
	o.filter.addFlags(f)
	f.DurationVar(&o.lease, "for", 0, "Remove the intercept after this duration")
	f.BoolVar(&o.force, "force", false, "Replace a conflicting intercept whose owner is disconnected")
	f.StringVar(&o.existing, "existing", string(existing.Keep), "Handling of established connections: keep, drain (close when idle, within 30s) or kill")
	cli.CompleteFlag(cmd, "existing", cli.CompleteValues(existing.Names()...))
	f.BoolVar(&o.replace, "replace", false, "Pause the workload's container, close its connections and answer its probes")
	f.StringVar(&o.probeUserAgent, "probe-user-agent", "", "Leave health checks with this User-Agent `prefix` to the application (automatic for the kubelet)")
	f.BoolVar(&o.detach, "detach", false, "Continue in the background once the intercept is active")
	f.StringVar(&o.path, "path", string(client.PathAuto), "Tunnel `path`: auto, direct (to the node) or relay (through a server)")
	cli.CompleteFlag(cmd, "path", cli.CompleteValues(pathNames()...))
	f.StringVar(&o.attach, "attach", "", "Connect to this server `address` first; the others are used for failover")
	f.StringSliceVar(&o.allowEnv, "allow-env", nil, "Pass withheld workload variables that match these `patterns` to COMMAND")
	f.SortFlags = false
	return cmd
}

func pathNames() []string {
	var out []string
	for _, p := range client.Paths() {
		out = append(out, string(p))
	}
	return out
}

// spec validates the flags and builds the intercept specification.
func (o createOptions) spec(name string, command bool) (client.InterceptSpec, error) {
	spec := client.InterceptSpec{Name: name, Workload: o.workload, Force: o.force, Lease: o.lease}
	spec.Replace, spec.ProbeUserAgent = o.replace, o.probeUserAgent
	if o.workload == "" {
		return spec, cli.Usagef("--workload is required").WithHint("run 'trivet workload list' to see the available workloads")
	}
	if len(o.ports) == 0 {
		return spec, cli.Usagef("--port is required").
			WithHint("specify the port that your process listens on, for example --port 8080")
	}
	for n, text := range o.ports {
		local, remote, _ := strings.Cut(text, ":")
		port, err := strconv.Atoi(local)
		switch {
		case err != nil || port < 1 || port > 65535:
			return spec, cli.Usagef("--port %s: %q is not a port", text, local).
				WithHint("use LOCAL or LOCAL:REMOTE, where LOCAL is a number from 1 to 65535")
		case n == 0:
			spec.LocalPort, spec.Port = port, remote
		case remote == "":
			return spec, cli.Usagef("--port %s: additional ports must be LOCAL:REMOTE", text).WithHint("for example --port %d:admin", port)
		default:
			spec.ExtraPorts = append(spec.ExtraPorts, client.PortMapping{Local: port, Remote: remote})
		}
	}
	if !slices.Contains(pathNames(), o.path) {
		return spec, cli.Usagef("invalid --path %s: must be one of %s", o.path, strings.Join(pathNames(), ", "))
	}
	mode, err := existing.Parse(o.existing)
	if err != nil {
		return spec, cli.Usagef("invalid --existing %s: must be one of %s", o.existing, strings.Join(existing.Names(), ", "))
	}
	spec.Existing = client.ExistingMode(mode)
	for _, pattern := range o.allowEnv {
		if _, err := path.Match(pattern, ""); err != nil {
			return spec, cli.Usagef("invalid --allow-env %q: %w", pattern, err)
		}
	}
	if len(o.allowEnv) > 0 && !command {
		return spec, cli.Usagef("--allow-env requires a command after --")
	}
	if command {
		if o.detach {
			return spec, cli.Usagef("--detach cannot be used with a command").
				WithHint("start the command separately, or omit --detach")
		}
		spec.StartGrace = listenGrace
	}
	if err := o.filter.apply(&spec); err != nil {
		return spec, err
	}
	return spec, spec.Validate()
}

// runIntercept creates an intercept and prints its events until it ends, the user
// interrupts, or command exits. It then closes the session.
func runIntercept(ctx context.Context, a *cli.App, o createOptions, spec client.InterceptSpec, command []string) error {
	p := a.Printer()
	if p.Format == render.JSON || p.Format == render.YAML {
		return cli.Usagef("intercept create streams its output and does not support -o %s", p.Format).WithHint("use -o jsonl")
	}
	out := a.Out
	if len(command) > 0 {
		out = a.Err // reserve standard output for the command
	}
	report := &reporter{out: out, jsonl: p.Format == render.JSONL, now: a.Now}

	startCtx, cancel := a.TimeoutOr(ctx, activeTimeout)
	defer cancel()
	pool, session, err := openSession(startCtx, a, o)
	if err != nil {
		return err
	}
	defer pool.Close()
	defer report.closeSession(ctx, session)
	if stop, err := tunnel.Serve(a, session); err != nil {
		report.event(warningEvent(spec.Name, err))
	} else {
		defer stop()
	}

	if len(command) == 0 {
		if err := client.CheckListener(startCtx, spec); err != nil {
			report.event(warningEvent(spec.Name, err))
		}
	}
	intercept, err := session.Intercept(startCtx, spec)
	if err != nil {
		return err
	}
	report.created(intercept)
	defer report.start(ctx, session)()

	if err := waitActive(ctx, startCtx, a, intercept); err != nil {
		return err
	}
	if len(command) > 0 {
		return runCommand(ctx, a, report, intercept, command, o.allowEnv)
	}
	select {
	case <-ctx.Done():
		return cli.ExitStatus(render.ExitCode(context.Cause(ctx)))
	case <-intercept.Done():
		return interceptError(intercept)
	}
}

// waitActive waits for i until startCtx is done. Without --timeout, it keeps waiting for a
// workload that has no agent, such as one without replicas.
func waitActive(ctx, startCtx context.Context, a *cli.App, i *client.Intercept) error {
	err := i.WaitActive(startCtx)
	if err != nil && a.Flags.Timeout == 0 && i.Info().GetDisposition() == manager.InterceptDispositionType_NO_AGENT {
		return i.WaitActive(ctx)
	}
	return err
}

// interceptError returns the error that ended i, or nil if its lease expired.
func interceptError(i *client.Intercept) error {
	if err := i.Err(); errs.Reason(err) != client.ReasonLeaseExpired {
		return err
	}
	return nil
}

func openSession(ctx context.Context, a *cli.App, o createOptions) (*client.Pool, *client.Session, error) {
	c, err := a.Context()
	if err != nil {
		return nil, nil, err
	}
	if o.attach != "" {
		if err := client.ValidateAddress(o.attach); err != nil {
			return nil, nil, err
		}
	}
	pool, err := client.Dial(ctx, c, client.Options{Prefer: o.attach, Consistency: a.Consistency()})
	if err != nil {
		return nil, nil, err
	}
	session, err := client.OpenSession(ctx, pool, client.SessionOptions{
		Name: client.UserName(a.Getenv), InstallID: a.InstallID(), Version: build.Version, Namespace: c.Namespace, Path: client.Path(o.path),
	})
	if err != nil {
		pool.Close()
		return nil, nil, err
	}
	return pool, session, nil
}

func warningEvent(intercept string, err error) client.Event {
	e := errs.From(err)
	return client.Event{Kind: client.EventWarning, Intercept: intercept, Message: e.Message, Hint: e.Hint, Err: err}
}
