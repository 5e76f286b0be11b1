package intercept

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	"trivet/local/files"
	"trivet/local/session/project"
)

const (
	// defaultHold covers a typical rebuild and is below the 30 s timeout of many callers.
	defaultHold = 15 * time.Second
	// maxNameLength is the limit of [client.InterceptSpec.Name].
	maxNameLength = 63
)

// Options holds the flags that "intercept create" and "run" share.
type Options struct {
	// Pod holds the flags for the workload's environment and files.
	Pod files.Options

	target            target
	command           Command
	argument          string // NAME of "intercept create"
	name              string
	route             client.Route
	attach            string
	logRate           int
	noCapture         bool
	quiet, verbose    bool
	project           string
	noProject, detach bool
}

// A target holds the flags that can differ between the intercepts of one command.
type target struct {
	name, namespace          string
	workload, address        string
	ports, metadata          []string
	filter                   filterOptions
	hold, lease              time.Duration
	force, replace           bool
	existing, probeUserAgent string
}

// AddFlags defines the flags on cmd. A project file can set these and any other flags of
// cmd, except as marked by [project.MarkCommandLineOnly] and [project.MarkSensitive].
func (o *Options) AddFlags(a *cli.App, cmd *cobra.Command) {
	f := cmd.Flags()
	f.SortFlags = false
	o.target.addFlags(f)
	o.Pod.AddFlags(f)
	f.StringVar(&o.name, "intercept-name", "", "Intercept `name`, or an entry of trivet.yaml (default: the workload's name)")
	f.IntVar(&o.logRate, "log-rate", client.DefaultRequestRate, "Summarize HTTP requests above this `number` per second")
	f.BoolVar(&o.noCapture, "no-capture", false, "Do not keep recent requests for trivet requests and trivet ui")
	f.BoolVarP(&o.quiet, "quiet", "q", false, "Print only warnings and errors")
	f.BoolVarP(&o.verbose, "verbose", "v", false, "Also print details, such as servers, nodes and withheld variables")
	cmd.MarkFlagsMutuallyExclusive("quiet", "verbose")
	f.BoolVar(&o.detach, "detach", false, "Continue in the background once everything is ready")
	o.command.AddFlags(f)
	cli.AddRouteFlag(cmd, &o.route)
	f.StringVar(&o.attach, "attach", "", "Connect to this server `address` first; the others are used for failover")
	f.StringVar(&o.project, "project", "", "Read flags from this `file` instead of the nearest trivet.yaml")
	f.BoolVar(&o.noProject, "no-project", false, "Ignore trivet.yaml")
	cmd.MarkFlagsMutuallyExclusive("project", "no-project")
	project.MarkCommandLineOnly(f, "detach", "project", "no-project")
	project.MarkSensitive(f, "attach", "env", "allow-env", "volume")
	project.MarkPath(f, "env-file", "mount")
	cli.CompleteFlag(cmd, "workload", a.CompleteWorkloads())
	cli.CompleteFlag(cmd, "existing", cli.CompleteValues(client.ExistingModeNames()...))
}

func (t *target) addFlags(f *pflag.FlagSet) {
	f.StringVarP(&t.workload, "workload", "w", "", "Workload `name`, or KIND/NAME such as deploy/web, svc/web or pod/db-1")
	f.StringArrayVarP(&t.ports, "port", "p", nil, "Port mapping as `LOCAL[:REMOTE]` (repeatable)")
	f.StringVar(&t.address, "address", "", "Forward to this `host`, or to unix:PATH (default: 127.0.0.1 or ::1)")
	t.filter.addFlags(f)
	f.StringArrayVar(&t.metadata, "metadata", nil, "Report `KEY=VALUE` to queue consumers that ask /intercept-info (repeatable)")
	f.DurationVar(&t.hold, "hold", defaultHold, "Hold connections this long while the local process restarts")
	f.DurationVar(&t.lease, "for", 0, "Remove the intercept after this duration")
	f.BoolVar(&t.force, "force", false, "Replace a conflicting intercept whose owner is disconnected")
	f.StringVar(&t.existing, "existing", string(client.ExistingMove), "Established connection `policy`: move (between requests) or kill (streams too)")
	f.BoolVar(&t.replace, "replace", false, "Pause the workload's container, close its inbound and outbound connections and answer its probes")
	f.StringVar(&t.probeUserAgent, "probe-user-agent", "", "Leave health checks with this User-Agent `prefix` to the application (automatic for the kubelet)")
	project.MarkSensitive(f, "force")
}

func checkChoice(value string, choices []string) error {
	if !slices.Contains(choices, value) {
		return fmt.Errorf("must be one of %s", strings.Join(choices, ", "))
	}
	return nil
}

// validate checks the flags that apply to the whole command.
func (o *Options) validate(job Job) error {
	switch {
	case o.logRate < 1:
		return render.Usagef("--log-rate must be positive")
	case o.detach && len(job.Command) > 0:
		return render.Usagef("--detach cannot be used with a command").WithHint("omit one of them; after trivet run --detach, trivet exec starts the command")
	}
	if err := o.command.Validate(); err != nil {
		return err
	}
	if o.attach != "" {
		if err := client.ValidateAddress(o.attach); err != nil {
			return err
		}
	}
	if err := o.Pod.Validate(job.runsCommands()); err != nil || job.Validate == nil {
		return err
	}
	return job.Validate()
}

// needsIntercept is false for the spec of a job that only uses the pod.
func needsIntercept(spec client.InterceptSpec) bool {
	return spec.LocalPort != 0 || spec.Replace || spec.Filter.String() != ""
}

// buildSpec validates the flags. See needsIntercept.
func (t *target) buildSpec(job Job) (client.InterceptSpec, error) {
	spec := client.InterceptSpec{
		Name: cmp.Or(t.name, defaultName(t.workload)), Workload: t.workload, Namespace: t.namespace,
		Force: t.force, Lease: t.lease, Replace: t.replace, ProbeUserAgent: t.probeUserAgent, Existing: client.ExistingMode(t.existing),
		LocalHost: t.address, Hold: t.hold, Starting: job.runsCommands(), Dial: job.Dial,
	}
	if strings.HasPrefix(t.address, "[") {
		spec.LocalHost = strings.Trim(t.address, "[]")
	}
	if !isLoopback(t.address) {
		spec.Dial = nil // the job's dialer reaches only the command's own loopback interface
	}
	if err := checkChoice(t.existing, client.ExistingModeNames()); err != nil {
		return spec, render.Usagef("invalid --existing %s: %w", t.existing, err)
	}
	switch err := cmp.Or(t.applyPorts(&spec), t.filter.apply(&spec), t.applyMetadata(&spec)); {
	case t.workload == "":
		return spec, render.Usagef("a workload is required").WithHint("name one with --workload; 'trivet workload list' shows them")
	case err != nil:
		return spec, err
	case len(t.ports) > 0, needsIntercept(spec) && t.address == "":
		return spec, spec.Validate()
	case !job.PortOptional:
		return spec, render.Usagef("--port is required").WithHint("specify the port that your process listens on, for example --port 8080")
	case t.lease > 0 || t.address != "" || len(t.metadata) > 0 || spec.Wiretap:
		// Without a port there is no intercept, and these flags would be ignored.
		return spec, render.Usagef("--port is required with --wiretap, --for, --metadata or --address").
			WithHint("add the port that the command listens on, or omit those flags to intercept nothing")
	}
	return spec, nil
}

// defaultName derives an intercept's name from a workload reference such as deploy/web.
func defaultName(workload string) string {
	name, _, _ := strings.Cut(workload[strings.LastIndexByte(workload, '/')+1:], ":")
	return strings.TrimRight(name[:min(len(name), maxNameLength)], "._-")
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
