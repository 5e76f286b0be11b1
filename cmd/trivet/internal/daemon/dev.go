//go:build linux

package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/ui"
	"trivet/console"
	"trivet/internal/devenv"
	"trivet/internal/devenv/demo"
	"trivet/internal/render"
)

const devStartTimeout = time.Minute

func newDevCmd(app *cli.App) *cobra.Command {
	o := devenv.Options{Modules: true, Operator: true}
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a local development cluster",
		Long: `Run a local development cluster.

Starts servers, a node and a sample workload with mutual TLS, and runs until
interrupted. Processes that exit are restarted.

The working directory has a log and a PID file for each process, and the shell
script "env", which sets TRIVET_CONFIG, PATH and SAMPLE_URL.`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return runDev(cmd.Context(), app, o)
		},
	}
	f := cmd.Flags()
	f.StringVar(&o.Dir, "dir", ".trivet", "Working `directory` for state, credentials and logs")
	f.IntVar(&o.Servers, "servers", 3, "Number of servers: 1, 3 or 5")
	f.IntVar(&o.Nodes, "nodes", 1, "Number of nodes: 0 or 1")
	f.StringVar(&o.Sinks.Postgres.URLFile, "postgres-url-file", "", "Export module rows to the PostgreSQL database whose URL is in this `file`")
	f.BoolVar(&o.Sinks.Prometheus.Enabled, "prometheus", false, "Export metrics from module rows on the node's metrics endpoint")
	return cmd
}

func runDev(ctx context.Context, app *cli.App, o devenv.Options) (err error) {
	if o.Servers != 1 && o.Servers != 3 && o.Servers != 5 {
		return render.Usagef("--servers must be 1, 3 or 5")
	}
	if o.Nodes != 0 && o.Nodes != 1 {
		return render.Usagef("--nodes must be 0 or 1")
	}
	if pg := &o.Sinks.Postgres; pg.URLFile != "" {
		if err := pg.Check(); err != nil {
			return render.Usagef("--postgres-url-file: %v", err)
		}
		pg.URLFile, err = filepath.Abs(pg.URLFile)
		if err != nil {
			return err
		}
	}
	o.Progress = func(format string, args ...any) { fmt.Fprintf(app.Err, format+"\n", args...) }
	sctx, cancel := context.WithTimeout(ctx, devStartTimeout)
	defer cancel()
	env, err := devenv.Start(sctx, o)
	if err != nil {
		return err
	}
	source, err := env.WriteShellFile()
	if err != nil {
		return errors.Join(err, env.Close())
	}
	fmt.Fprintf(app.Out, "\nThe cluster is up. In another terminal:\n\n  %s\n  trivet status\n", source)
	if env.Node != nil {
		fmt.Fprintf(app.Out, "  trivet workload list\n  trivet intercept create %s --port 9090:%s   # forward to local port 9090\n  curl %s\n",
			devenv.SampleName, devenv.SamplePort, env.URLs[0])
		if env.ModulesReason == "" {
			fmt.Fprintf(app.Out, "  trivet module deploy %s\n  curl -d quantity=0 %sorder\n  trivet top   # find that failing request\n",
				devenv.SampleModule, env.URLs[0])
		} else {
			fmt.Fprintf(app.Err, "\nModules are unavailable: %s\n", env.ModulesReason)
		}
		if o.Sinks.Prometheus.Enabled {
			fmt.Fprintf(app.Out, "  curl http://%s/metrics\n", env.Node.AdminAddr)
		}
		if env.StealReason != "" {
			fmt.Fprintf(app.Err, "\nThe node is using the proxy backend: %s\n", env.StealReason)
		}
	}
	stopConsole := startConsole(ctx, app, env.ContextFile)
	fmt.Fprintln(app.Err, "\nPress Ctrl-C to stop.")
	err = env.Supervise(ctx, o.Progress)
	fmt.Fprintln(app.Err, "stopping")
	stopConsole()
	return errors.Join(err, env.Close())
}

// startConsole serves the web console until stop is called. It returns after printing the
// link or a warning.
func startConsole(ctx context.Context, app *cli.App, contextFile string) (stop func()) {
	// The user's flags and environment may select another cluster.
	dev := cli.NewApp(app.In, app.Out, app.Err, func(name string) (string, bool) {
		if name == "TRIVET_CONFIG" {
			return contextFile, true
		}
		return app.LookupEnv(name)
	})
	dev.Flags.Context = "dev"
	ctx, cancel := context.WithCancel(ctx)
	ready, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		err := ui.Serve(ctx, dev, 0, func(s *console.Server) {
			fmt.Fprintf(app.Out, "\nConsole: %s\n", s.NewLink(""))
			close(ready)
		})
		if err != nil && ctx.Err() == nil {
			app.Warn(fmt.Sprintf("the console is unavailable: %v; run trivet ui to try again", err))
		}
	}()
	select {
	case <-ready:
	case <-done:
	}
	return func() {
		cancel()
		<-done
	}
}

func newDemoCmd(app *cli.App) *cobra.Command {
	o := demo.Options{}
	cmd := &cobra.Command{
		Use:   "demo",
		Short: "Find, catch and replay a failing request while servers fail",
		Long: `Find, catch and replay a failing request while servers fail.

Starts a local cluster, finds the failing route of a sample workload with top,
and catches a request. It then intercepts the workload, and kills servers and the
node's traffic process. With one server dead, it replays the request on the local
process and traces the node's kernel.

Exits with code 1 if a step fails. Steps that need root or a missing kernel
feature are skipped, with the reason.`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			o.Out = app.Out
			if app.Printer().Format.Structured() {
				o.Out = app.Err
			}
			exe, err := os.Executable()
			if err != nil {
				return err
			}
			o.Exe = exe
			report, err := demo.Run(cmd.Context(), o)
			if err != nil {
				return err
			}
			err = render.Object(app.Printer(), report, func(w io.Writer) error {
				report.Summarize(w)
				return nil
			})
			if err == nil && !report.OK {
				err = cli.ExitStatus(1)
			}
			return err
		},
	}
	cmd.Flags().StringVar(&o.Dir, "dir", "", "Keep state and logs in this `directory` (default: a temporary one)")
	return cmd
}

func newSampleCmd(*cli.App) *cobra.Command {
	var ns, group, listen string
	cmd := &cobra.Command{
		Use:    "sample",
		Short:  "Run the sample workload used by dev and demo",
		Hidden: true,
		Args:   cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return devenv.RunSample(cmd.Context(), ns, group, listen)
		},
	}
	cmd.Flags().StringVar(&ns, "netns", "", "Network namespace `path`")
	cmd.Flags().StringVar(&group, "cgroup", "", "Name of the cgroup to join")
	cmd.Flags().StringVar(&listen, "listen", "127.0.0.1:8080", "Listen `address`")
	return cmd
}
