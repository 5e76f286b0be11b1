package run

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/intercept"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/local/network"
	"trivet/local/network/sidecar"
	"trivet/local/session"
)

const selectionHelp = `With several sessions, choose one with --workload, --namespace or --pid. Without
those, the workloads of the nearest trivet.yaml choose.`

// NewExecCommand returns the "trivet exec" command.
func NewExecCommand(a *cli.App) *cobra.Command {
	var s selector
	var command intercept.Command
	var docker dockerOptions
	cmd := &cobra.Command{
		Use:   "exec [flags] -- COMMAND [ARG...]",
		Short: "Run a local command in the session of a trivet run",
		Long: `Run a local command with the environment, network and volumes of a running
"trivet run". It receives that session's intercepted traffic if it listens on the
port. Starting it needs no call to the cluster, and several commands can share a
session.

The command has this terminal and working directory, and its exit code is that of
trivet. It ends with the session.

In a session of "trivet run --docker", the command must be "docker run" or
"docker compose up", whose container then joins the session.

` + selectionHelp,
		Example: `  trivet run checkout -p 8080 --detach
  trivet exec -- go run .
  trivet exec -- psql -h postgres
  trivet stop`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) == 0 {
				return render.Usagef("exec requires a command").WithHint("for example: trivet exec -- curl http://api")
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			command.Args = args
			if docker.enabled {
				command.Args = sidecar.ExpandCommand(args)
			}
			if err := command.Validate(); err != nil {
				return err
			}
			chosen, err := s.find(cmd.Context(), a)
			if err != nil {
				return err
			}
			return execute(cmd.Context(), a, chosen, &command, &docker)
		},
	}
	s.addFlags(cmd)
	docker.addFlags(cmd.Flags())
	cmd.Flags().SetInterspersed(false)
	return cmd
}

func execute(ctx context.Context, a *cli.App, s *session.Session, command *intercept.Command, docker *dockerOptions) error {
	warn := network.Throttle(func(err error) { intercept.PrintWarning(a, err) })
	signals, stopSignals := intercept.CatchSignals()
	defer stopSignals()
	joinCtx, cancel := a.LocalTimeout(ctx, cli.DefaultTimeout)
	defer cancel()
	member, err := s.Join(joinCtx, warn)
	if err != nil {
		return err
	}
	defer member.Close()
	if err := docker.prepare(a, s, member.Setup, command); err != nil {
		return err
	}
	p, err := command.Start(a, member.Setup)
	if err != nil {
		return err
	}
	code, err := p.Supervise(member.Ending, signals, warn)
	if member.Ending.Err() != nil {
		intercept.PrintWarning(a, errors.New("the command was stopped because its session has ended"))
	}
	return cmp.Or[error](err, cli.ExitStatus(code))
}

// NewStopCommand returns the "trivet stop" command.
func NewStopCommand(a *cli.App) *cobra.Command {
	var s selector
	cmd := &cobra.Command{
		Use:   "stop",
		Short: "End the session of a trivet run",
		Long: `End the session of a running "trivet run". Its commands get SIGTERM. The command
returns when they have exited, and the intercepts, the copies of volumes and the
log of a detached session have been removed.

` + selectionHelp,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			chosen, err := s.find(cmd.Context(), a)
			if err != nil {
				return err
			}
			if err := chosen.Stop(cmd.Context()); err != nil {
				return err
			}
			if chosen.Log != "" {
				_ = os.Remove(chosen.Log) // else it expires
			}
			stopped := session.Info{Pid: chosen.Pid, Namespace: chosen.Namespace, Workloads: chosen.Workloads}
			return render.Object(a.Printer(), stopped, func(w io.Writer) error {
				_, err := fmt.Fprintf(w, "session of %s stopped\n", describe(chosen))
				return err
			})
		},
	}
	s.addFlags(cmd)
	return cmd
}

// A selector holds the flags that choose a session.
type selector struct {
	workload string
	pid      int
}

func (s *selector) addFlags(cmd *cobra.Command) {
	cmd.Flags().StringVarP(&s.workload, "workload", "w", "", "Use the session of the workload with this `name`")
	cmd.Flags().IntVar(&s.pid, "pid", 0, "Use the session of the trivet run with this process `ID`")
}

// find returns the one session that the flags, or else the project file, select.
func (s *selector) find(ctx context.Context, a *cli.App) (*session.Session, error) {
	dir, err := a.StateDir()
	if err != nil {
		return nil, err
	}
	ctx, cancel := a.LocalTimeout(ctx, cli.DefaultTimeout)
	defer cancel()
	all, silent := session.List(ctx, dir)
	found := slices.DeleteFunc(slices.Clone(all), func(c *session.Session) bool { return !s.matches(c, a.Flags.Namespace) })
	explicit := s.workload != "" || s.pid != 0
	switch {
	case silent != nil && (!explicit || len(found) == 0):
		return nil, silent // it may be the one that the user means
	case len(all) == 0:
		return nil, errs.Errorf(codes.NotFound, "no session is running").
			WithHint("start one with: trivet run %s --detach", cmp.Or(s.workload, "WORKLOAD"))
	case len(found) == 0:
		return nil, errs.Errorf(codes.NotFound, "no session matches; these are running: %s", describeAll(all)).
			WithHint("choose one of them, or start another with: trivet run %s --detach", cmp.Or(s.workload, "WORKLOAD"))
	case len(found) > 1 && !explicit:
		workloads, err := intercept.ListProjectWorkloads(a)
		if err != nil {
			return nil, err
		}
		isForeign := func(c *session.Session) bool { return !slices.Contains(workloads, c.Workloads[0]) }
		if own := slices.DeleteFunc(slices.Clone(found), isForeign); len(own) > 0 {
			found = own
		}
	}
	if len(found) > 1 {
		return nil, render.Usagef("%d sessions are running: %s", len(found), describeAll(found)).
			WithHint("choose one with %s", strings.Join(suggestFlags(found), " or "))
	}
	return found[0], nil
}

// suggestFlags returns, for each session, the flag that selects it among sessions.
func suggestFlags(sessions []*session.Session) []string {
	return render.Map(sessions, func(s *session.Session) string {
		name := s.Workloads[0]
		if slices.ContainsFunc(sessions, func(o *session.Session) bool { return o != s && slices.Contains(o.Workloads, name) }) {
			return fmt.Sprint("--pid ", s.Pid)
		}
		return "-w " + name
	})
}

func (s *selector) matches(c *session.Session, namespace string) bool {
	return (s.pid == 0 || s.pid == c.Pid) && (namespace == "" || namespace == c.Namespace) &&
		(s.workload == "" || slices.Contains(c.Workloads, intercept.WorkloadName(s.workload)))
}

func describe(s *session.Session) string {
	return fmt.Sprintf("%s/%s (pid %d)", s.Namespace, strings.Join(s.Workloads, "+"), s.Pid)
}

func describeAll(sessions []*session.Session) string {
	return strings.Join(render.Map(sessions, describe), ", ")
}
