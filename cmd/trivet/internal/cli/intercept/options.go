package intercept

import (
	"cmp"
	"fmt"
	"net"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/output/render"
	"trivet/local/files"
	"trivet/local/runsession/project"
	"trivet/local/session"
)

const (
	// hold is how long connections wait for a restart. It covers a typical rebuild,
	// and is below the 30 s timeout of many callers.
	hold = 15 * time.Second
)

// Options holds the flags that "intercept" and "run" share.
type Options struct {
	// Pod holds the flags for the workload's environment and files.
	Pod files.Options

	target         target
	name           string
	route          client.Route
	noCapture      bool
	mask           []string
	quiet, verbose bool
	detach         bool
	ProjectOptions
}

// A target holds the flags that can differ between the intercepts of one command.
type target struct {
	name, namespace   string
	workload, address string
	ports             []string
	filter            filterOptions
	lease             time.Duration
	force, replace    bool
	reconnect         bool
}

// AddFlags defines the flags on cmd. A project file can set these and any other flags of
// cmd, except as marked by [project.MarkCommandLineOnly] and [project.MarkSensitive].
func (o *Options) AddFlags(a *cli.App, cmd *cobra.Command) {
	f := cmd.Flags()
	f.SortFlags = false
	o.target.addFlags(f)
	o.Pod.AddFlags(f)
	f.StringVar(&o.name, "name", "", "The `name` of the intercept, or of an entry in trivet.yaml (default: the workload's name)")
	f.BoolVar(&o.noCapture, "no-capture", false, "Do not keep recent requests for replay and the console")
	AddMaskFlag(f, &o.mask)
	f.BoolVarP(&o.quiet, "quiet", "q", false, "Print only warnings and errors")
	f.BoolVarP(&o.verbose, "verbose", "v", false, "Also print details, such as servers, nodes and withheld variables")
	cmd.MarkFlagsMutuallyExclusive("quiet", "verbose")
	f.BoolVar(&o.detach, "detach", false, "Continue in the background once everything is ready")
	cli.AddRouteFlag(cmd, &o.route)
	o.ProjectOptions.addFlags(f)
	project.MarkCommandLineOnly(f, "detach")
	project.MarkPath(f, "env-file", "mount")
	cli.CompleteNoFiles(cmd, "port", "header", "route", "method", "key", "mask")
	cmd.Args = cobra.ArbitraryArgs // ParseJob checks them
	cmd.ValidArgsFunction = cli.CompleteFirstArg(a.CompleteWorkloads())
}

func (t *target) addFlags(f *pflag.FlagSet) {
	f.StringArrayVarP(&t.ports, "port", "p", nil,
		"Receive your requests on a local port, as `LOCAL[:REMOTE]`; REMOTE is the workload's port (repeatable)")
	f.StringVar(&t.address, "to", "", "Send requests to this `address` instead of localhost: a host, or unix:PATH")
	t.filter.addFlags(f)
	f.DurationVar(&t.lease, "for", 0, "Remove the intercept after this duration")
	f.BoolVar(&t.force, "force", false, "Replace a conflicting intercept whose owner is disconnected")
	f.BoolVar(&t.replace, "replace", false, "With --all, also pause the container, so that it does no background work")
	project.MarkSensitive(f, "force", "all")
	AddReconnectFlag(f, &t.reconnect)
}

// validate checks the flags that apply to the whole command.
func (o *Options) validate(job Invocation) error {
	if o.detach && len(job.Command) > 0 {
		return render.Usagef("--detach cannot be used with a command").
			WithHint("omit one of them; after trivet run --detach, trivet exec starts the command")
	}
	command := session.Command{Args: job.Command}
	if err := command.Validate(); err != nil {
		return err
	}
	if err := o.Pod.Validate(job.RunsCommands()); err != nil || job.Validate == nil {
		return err
	}
	return job.Validate()
}

// buildSpec validates the flags. See [session.NeedsIntercept].
func (t *target) buildSpec(job Invocation) (client.InterceptSpec, error) {
	spec := client.InterceptSpec{
		Name: cmp.Or(t.name, session.WorkloadName(t.workload)), Workload: t.workload, Namespace: t.namespace,
		Force: t.force, Lease: t.lease, Replace: t.replace, Reconnect: t.reconnect,
		LocalHost: t.address, Hold: hold, Starting: job.RunsCommands(), Dial: job.Dial,
	}
	if _, port, err := net.SplitHostPort(t.address); err == nil && !strings.HasPrefix(t.address, "unix:") {
		return spec, render.Usagef("--to %s has a port", t.address).WithHint("name only the host, and add -p %s", port)
	}
	if strings.HasPrefix(t.address, "[") {
		spec.LocalHost = strings.Trim(t.address, "[]")
	}
	if !session.IsLoopback(t.address) {
		spec.Dial = nil // the job's dialer reaches only the command's own loopback interface
	}
	switch err := cmp.Or(t.applyPorts(&spec), t.filter.apply(&spec)); {
	case t.workload == "":
		return spec, render.Usagef("a workload is required").WithHint("name it as the first argument; 'trivet list' shows the workloads")
	case err != nil:
		return spec, err
	case len(t.ports) > 0, session.NeedsIntercept(spec) && t.address == "":
		return spec, spec.Validate()
	case !job.PortOptional:
		return spec, render.Usagef("--port is required").WithHint("specify the port that your process listens on, for example --port 8080")
	case t.lease > 0 || t.address != "" || t.filter.all || spec.Wiretap:
		// Without a port there is no intercept, and these flags would be ignored.
		return spec, render.Usagef("--port is required with --all, --wiretap, --for or --to").
			WithHint("add the port that the command listens on, or omit those flags to intercept nothing")
	}
	return spec, nil
}

func (t *target) applyPorts(spec *client.InterceptSpec) error {
	for n, text := range t.ports {
		switch p, err := parsePort(text); {
		case err != nil:
			return render.Usagef("--port %s: %w", text, err).WithHint("use LOCAL or LOCAL:REMOTE, where LOCAL is a number from 1 to 65535")
		case n == 0:
			spec.LocalPort, spec.Port = p.Local, p.Remote
		default:
			p.Remote = cmp.Or(p.Remote, strconv.Itoa(p.Local))
			spec.ExtraPorts = append(spec.ExtraPorts, p)
		}
	}
	return nil
}

// parsePort parses LOCAL, LOCAL:REMOTE or, for the same number on both sides, LOCAL/PROTOCOL.
func parsePort(text string) (client.PortMapping, error) {
	local, remote, _ := strings.Cut(text, ":")
	if number, _, ok := strings.Cut(local, "/"); ok && remote == "" {
		local, remote = number, local
	}
	port, err := strconv.ParseUint(local, 10, 16)
	if err != nil || port == 0 {
		return client.PortMapping{}, fmt.Errorf("%q is not a port", local)
	}
	return client.PortMapping{Local: int(port), Remote: remote}, nil
}
