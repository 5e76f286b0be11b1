package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/ui"
	"trivet/console"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/internal/rows/pgdb"
	"trivet/internal/shell"
	"trivet/internal/sys/fsutil"
)

// Files in the working directory of a development cluster.
const (
	contextFile = "context.yaml"
	// lockFile is locked while the cluster runs.
	lockFile = "dev.lock"
	// containerFile has the name of the cluster's container, if it has one.
	containerFile = "container"
)

// devOptions describes a development cluster.
type devOptions struct {
	// Dir is absolute.
	Dir            string
	Servers, Nodes int
	Postgres       pgdb.Settings
	Prometheus     bool
	// Listen, if not nil, has the API address of each server and of the node, by name.
	Listen map[string]string
}

// devStatus describes a development cluster that has started. It is empty without a node.
type devStatus struct {
	// SampleAddr and MetricsAddr are the addresses of the sample and of the node's metrics.
	SampleAddr, MetricsAddr string
	// ModulesReason and StealReason explain what the kernel or the user's privileges rule out.
	ModulesReason, StealReason string
}

// A devCluster runs on this machine or in a container.
type devCluster struct {
	devStatus
	// supervise returns when its context is done or the cluster has failed.
	supervise func(context.Context) error
	close     func() error
}

// A progressFunc prints one line. It may be called concurrently.
type progressFunc = func(format string, args ...any)

func printLines(w io.Writer) progressFunc {
	return func(format string, args ...any) { fmt.Fprintf(w, format+"\n", args...) }
}

func addDockerFlag(cmd *cobra.Command) *bool {
	return cmd.Flags().Bool("docker", runtime.GOOS != "linux", "Run the cluster in a Docker container (always outside Linux)")
}

func newDevCmd(app *cli.App) *cobra.Command {
	var o devOptions
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a local development cluster",
		Long: `Run a local development cluster.

Starts servers, a node and a sample workload with mutual TLS, and runs until
interrupted. Processes that exit are restarted.

The working directory has a log for each process, and the shell script "env",
which sets TRIVET_CONFIG, PATH and SAMPLE_URL.

With --docker, and on macOS and Windows, the cluster runs in a container, which is
removed with the cluster's state when the command ends. The image is
$TRIVET_IMAGE, one of this version that Docker already has, or one made from this
program or its checkout.`,
		Args: cli.NoArgs,
	}
	docker := addDockerFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error { return runDev(cmd.Context(), app, o, *docker) }
	cmd.PersistentFlags().StringVar(&o.Dir, "dir", ".trivet", "Working `directory` for state, credentials and logs")
	f := cmd.Flags()
	f.IntVar(&o.Servers, "servers", 3, "Number of servers: 1, 3 or 5")
	f.IntVar(&o.Nodes, "nodes", 1, "Number of nodes: 0 or 1")
	f.StringVar(&o.Postgres.URLFile, "postgres-url-file", "", "Export module rows to the PostgreSQL database whose URL is in this `file`")
	f.BoolVar(&o.Prometheus, "prometheus", false, "Export metrics from module rows on the node's metrics endpoint")
	cmd.AddCommand(newDevKillCmd(app, &o.Dir))
	return cmd
}

// complete checks the options and makes their paths absolute.
func (o *devOptions) complete() (err error) {
	if o.Servers != 1 && o.Servers != 3 && o.Servers != 5 {
		return render.Usagef("--servers must be 1, 3 or 5")
	}
	if o.Nodes != 0 && o.Nodes != 1 {
		return render.Usagef("--nodes must be 0 or 1")
	}
	if pg := &o.Postgres; pg.URLFile != "" {
		if err := pg.Check(); err != nil {
			return render.Usagef("--postgres-url-file: %v", err)
		}
		pg.URLFile, err = filepath.Abs(pg.URLFile)
		if err != nil {
			return err
		}
	}
	o.Dir, err = filepath.Abs(o.Dir)
	return err
}

func runDev(ctx context.Context, app *cli.App, o devOptions, docker bool) error {
	if err := o.complete(); err != nil {
		return err
	}
	lock, err := claimDir(o.Dir)
	if err != nil {
		return err
	}
	defer lock.Close()
	var c *devCluster
	if docker {
		c, err = startInDocker(ctx, app, o)
	} else {
		c, err = startNatively(ctx, o, printLines(app.Err))
	}
	if err != nil {
		return err
	}
	if err := printNextSteps(app, o, c.devStatus); err != nil {
		return errors.Join(err, c.close())
	}
	stopConsole := startConsole(ctx, app, filepath.Join(o.Dir, contextFile))
	fmt.Fprintln(app.Err, "\nPress Ctrl-C to stop.")
	err = c.supervise(ctx)
	fmt.Fprintln(app.Err, "stopping")
	stopConsole()
	return errors.Join(err, c.close())
}

// claimDir creates a cluster's working directory, and keeps other clusters out of it until
// the result is closed.
func claimDir(dir string) (io.Closer, error) {
	if err := fsutil.MkdirPrivate(dir); err != nil {
		return nil, fmt.Errorf("create the working directory: %w", err)
	}
	lock, err := fsutil.TryLock(filepath.Join(dir, lockFile))
	if errors.Is(err, fsutil.ErrLocked) {
		return nil, errs.Errorf(codes.AlreadyExists, "a cluster is already running in %s", dir).WithHint("stop it, or choose another --dir")
	}
	if err == nil {
		os.Remove(filepath.Join(dir, containerFile)) // left by a crash
	}
	return lock, err
}

func printNextSteps(app *cli.App, o devOptions, s devStatus) error {
	executable, err := os.Executable()
	if err != nil {
		return err
	}
	setup := shellSetup{executable: executable, variables: []string{"TRIVET_CONFIG=" + filepath.Join(o.Dir, contextFile)}}
	sampleURL := "http://" + s.SampleAddr
	if o.Nodes > 0 {
		setup.variables = append(setup.variables, "SAMPLE_URL="+sampleURL)
	}
	source, err := setup.write(o.Dir, runtime.GOOS, shell.Current())
	if err != nil {
		return err
	}
	fmt.Fprintf(app.Out, "\nThe cluster is up. In another terminal:\n\n  %s\n  trivet status\n", source)
	if o.Nodes == 0 {
		return nil
	}
	curl := "curl"
	if runtime.GOOS == "windows" {
		curl = "curl.exe" // in PowerShell 5, curl is another command
	}
	fmt.Fprintf(app.Out, "  trivet workload list\n  trivet intercept create sample --port 9090:http%s\n  %s %s/\n",
		comment("forward to local port 9090"), curl, sampleURL)
	if s.ModulesReason == "" {
		fmt.Fprintf(app.Out, "  trivet module deploy requests\n  %s -d quantity=0 %s/order\n  trivet top%s\n",
			curl, sampleURL, comment("find that failing request"))
	} else {
		fmt.Fprintf(app.Err, "\nModules are unavailable: %s\n", s.ModulesReason)
	}
	if o.Prometheus {
		fmt.Fprintf(app.Out, "  %s http://%s/metrics\n", curl, s.MetricsAddr)
	}
	if s.StealReason != "" {
		fmt.Fprintf(app.Err, "\nThe node is using the proxy backend: %s\n", s.StealReason)
	}
	return nil
}

// comment returns text as the end of a command line in the user's shell.
func comment(text string) string {
	if shell.Current() == shell.Cmd {
		return "   & rem " + text
	}
	return "   # " + text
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
