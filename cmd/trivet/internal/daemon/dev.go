//go:build linux

package daemon

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/ui"
	"trivet/dev/devenv"
	"trivet/internal/devdir"
	"trivet/internal/errs"
	"trivet/internal/format"
	"trivet/internal/output/render"
	"trivet/internal/output/shell"
	"trivet/internal/sys/fsutil"
)

// devOptions describes a development cluster.
type devOptions struct {
	// complete makes Dir absolute.
	Dir     string
	Servers int
	Host    bool
	// AllowPrivileged is as in [devenv.Options].
	AllowPrivileged bool
	// Docker and Programs select the user's own workloads instead of the shop.
	Docker   bool
	Programs []devenv.Program
}

func newDevCmd(app *cli.App) *cobra.Command {
	var o devOptions
	cmd := &cobra.Command{
		Use:   "dev [NAME=PORT...]",
		Short: "Run a local development cluster",
		Long: `Run servers, a node and the web console on this machine until you press Ctrl-C.

By default, the workloads are a sample shop under light load, with a bug and a
hot function for you to find. To use your own programs instead, name each as
NAME=PORT. The program that listens on PORT becomes the workload NAME, even
after it restarts. With --docker, Docker's containers become workloads, and each
Compose project becomes a namespace. Your programs and containers keep running
when the cluster stops.

The node runs on this machine. It needs root for --docker, "trivet top",
profiles, modules and kernel traces, so start the cluster with sudo to use them.
The servers and the console still run as you, and other commands need no sudo.
Only the workloads are recorded, unless you add --host.

A module can read the memory of every process, so deploying one that is not
built in needs sudo too. Modules that can also change the system are refused,
unless you add --allow-privileged.

Without sudo, each program gets a proxy port. You can catch and intercept the
requests that are sent to that port.

Commands find the cluster from any terminal, unless you have chosen a context.
Its state and logs are in trivet/dev under $XDG_STATE_HOME or ~/.local/state.
Under sudo, those of the node are in /var/lib/trivet-dev. A state directory that
another user can change is refused.

To run a separate cluster, set --dir, and source the script "env" from there.
The script sets TRIVET_CONFIG, PATH and, for the shop, SAMPLE_URL.`,
		Example: `  trivet dev
  trivet dev web=3000 api=5000
  trivet dev --docker`,
		ValidArgsFunction: cobra.NoFileCompletions,
		Args: func(_ *cobra.Command, args []string) (err error) {
			if len(args) > 0 && !strings.Contains(args[0], "=") {
				return render.Usagef("unknown command %q for trivet dev", args[0]).WithHint("a program must be NAME=PORT, such as web=3000")
			}
			o.Programs, err = devenv.ParsePrograms(args)
			if err != nil {
				return render.Usagef("%v", err)
			}
			return nil
		},
	}
	cmd.RunE = func(cmd *cobra.Command, _ []string) error { return runDev(cmd.Context(), app, o) }
	cmd.Flags().BoolVar(&o.Docker, "docker", false, "Use Docker's containers as the workloads")
	cmd.PersistentFlags().StringVar(&o.Dir, "dir", "", "State `directory` of a separate cluster")
	cmd.Flags().IntVar(&o.Servers, "servers", 3, "Number of servers: 1, 3 or 5")
	cmd.Flags().BoolVar(&o.Host, "host", false,
		"Record all programs on this machine, not only the workloads, and show the kernel's log and the journal")
	cmd.Flags().BoolVar(&o.AllowPrivileged, "allow-privileged", false, "Allow privileged modules, which can change the system")
	cmd.AddCommand(newDevKillCmd(app, &o.Dir))
	return cmd
}

// complete validates the flags and makes o.Dir absolute.
func (o *devOptions) complete(app *cli.App) (err error) {
	if o.Servers != 1 && o.Servers != 3 && o.Servers != 5 {
		return render.Usagef("--servers must be 1, 3 or 5")
	}
	o.Dir = cmp.Or(o.Dir, devdir.Default(app.Getenv))
	if o.Dir == "" {
		return render.Usagef("neither HOME nor XDG_STATE_HOME is set").WithHint("set one of them, or --dir")
	}
	o.Dir, err = filepath.Abs(o.Dir)
	return err
}

// envOptions returns the settings that follow from the flags.
func (o *devOptions) envOptions() devenv.Options {
	return devenv.Options{
		Dir:             o.Dir,
		Servers:         o.Servers,
		Nodes:           1,
		Modules:         true,
		Operator:        true,
		AllowPrivileged: o.AllowPrivileged,
		Programs:        o.Programs,
		Shop:            !o.Docker && len(o.Programs) == 0,
		WorkloadsOnly:   !o.Host,
	}
}

// checkStoredSize refuses to restart a cluster with another number of servers, which its Raft
// configuration would not match.
func (o *devOptions) checkStoredSize() error {
	configs, _ := fs.Glob(os.DirFS(o.Dir), "server-?.yaml") // the pattern is valid
	if n := len(configs); n > 0 && n != o.Servers {
		return errs.Errorf(codes.FailedPrecondition, "the cluster in %s was created with --servers %d", o.Dir, n).
			WithHint("use that number, or choose another --dir")
	}
	return nil
}

// cancelOnHangup makes closing the terminal stop a cluster as cleanly as Ctrl-C does.
func cancelOnHangup(ctx context.Context) (context.Context, context.CancelFunc) {
	if signal.Ignored(syscall.SIGHUP) {
		return context.WithCancel(ctx) // under nohup
	}
	return signal.NotifyContext(ctx, syscall.SIGHUP)
}

func runDev(ctx context.Context, app *cli.App, o devOptions) (err error) {
	ctx, stop := cancelOnHangup(ctx)
	defer stop()
	containers, err := o.findDocker(ctx, app)
	if err != nil {
		return err
	}
	root, err := leaveSudo("dev")
	if err := cmp.Or(err, o.complete(app)); err != nil {
		return err
	}
	lock, err := claimDir(ctx, o.Dir)
	if err != nil {
		return err
	}
	defer lock.Close()
	if err := o.checkStoredSize(); err != nil {
		return err
	}
	progress := func(format string, args ...any) { fmt.Fprintf(app.Err, format+"\n", args...) }
	options := o.envOptions()
	options.Containers, options.Progress, options.Root = containers, progress, root
	env, err := devenv.Start(ctx, options)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, env.Close()) }()
	if err := recordRequests(ctx, env, progress); err != nil {
		return err
	}
	ports := map[string][]int{}
	if o.Docker {
		w := &containerWatcher{env: env, progress: progress, keepsNamespace: len(o.Programs) > 0}
		stop, err := w.start(ctx, newDevApp(app, env.ContextFile))
		if err != nil {
			return err
		}
		defer stop()
		ports = w.ports
	}
	for _, p := range o.Programs {
		ports[p.Name] = []int{int(p.Port)}
	}
	if err := printNextSteps(app, options, env, chooseExample(ports)); err != nil {
		return err
	}
	defer startConsole(ctx, app, env.ContextFile)()
	fmt.Fprintln(app.Err, "\nPress Ctrl-C to stop.")
	defer fmt.Fprintln(app.Err, "stopping")
	return env.Supervise(ctx, progress)
}

// recordRequests deploys the module that records requests if the node can run it. Otherwise it
// stops the deployment of an earlier run with sudo, which would now be reported as failed.
func recordRequests(ctx context.Context, env *devenv.Env, progress func(string, ...any)) error {
	verb := "deploy"
	if env.ModulesReason != "" {
		verb = "delete"
	}
	cmd := env.Command(ctx, "module", verb, devenv.SampleModule)
	out, err := cmd.CombinedOutput()
	neverDeployed := verb == "delete" && cmd.ProcessState.ExitCode() == render.ExitNotFound
	if err != nil && !neverDeployed {
		return fmt.Errorf("%s the module %s: %w: %s", verb, devenv.SampleModule, cmp.Or(ctx.Err(), err), out)
	}
	if verb == "deploy" {
		progress("recording requests (to stop: trivet module delete %s)", devenv.SampleModule)
	}
	return nil
}

// claimDir creates a cluster's state directory, and keeps other clusters out of it until
// the result is closed.
func claimDir(ctx context.Context, dir string) (io.Closer, error) {
	if err := devdir.Check(dir); err != nil {
		return nil, err
	}
	// The second check finds what another user has created meanwhile.
	if err := cmp.Or(fsutil.MkdirPrivate(dir), devdir.Check(dir)); err != nil {
		return nil, errs.Errorf(codes.FailedPrecondition, "create the state directory: %w", err).WithHint("choose another --dir")
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, errs.Errorf(codes.FailedPrecondition, "read the state directory: %w", err).WithHint("choose another --dir")
	}
	// A cluster overwrites files.
	if err := format.CheckDir(dir, devdir.Version); err != nil {
		return nil, err
	}
	hasCluster := slices.ContainsFunc(entries, func(e os.DirEntry) bool { return e.Name() == devdir.LockFile })
	if len(entries) > 0 && !hasCluster {
		return nil, errs.Errorf(codes.FailedPrecondition, "%s has files of its own", dir).WithHint("choose a new or empty --dir")
	}
	// A command that looks for the cluster holds the lock for a moment.
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	lock, err := fsutil.Lock(ctx, filepath.Join(dir, devdir.LockFile))
	if errors.Is(err, fsutil.ErrLocked) {
		return nil, errs.Errorf(codes.AlreadyExists, "a cluster is already running in %s", dir).WithHint("stop it, or choose another --dir")
	}
	return lock, err
}

// writeShellScript saves a script that selects the cluster, puts this program on
// PATH and exports the NAME=VALUE pairs in variables. It returns the command that loads it.
func writeShellScript(env *devenv.Env, variables ...string) (string, error) {
	executable, err := os.Executable()
	if err != nil {
		return "", err
	}
	sh := shell.POSIX
	variables = append(variables, "TRIVET_CONFIG="+env.ContextFile)
	script := fmt.Sprintf("%s\n[ \"$(command -v trivet)\" = %s ] || export PATH=%s:\"$PATH\"\n",
		sh.Export(variables...), sh.Quote(executable), sh.Quote(filepath.Dir(executable)))
	path := env.Path("env")
	return "source " + sh.Quote(path), env.Generate(func() error { return os.WriteFile(path, []byte(script), 0o600) }, path)
}

// Commands to try on the shop. They have no comments, which zsh would take for arguments.
const (
	tryWithModules = `
Find out why some orders fail, catch one, and see what keeps checkout busy:

  trivet top
  trivet catch inventory --status 5xx
  trivet profile checkout
`
	tryWithoutModules = `
List the services, catch an order that fails, and call one service from another:

  trivet list
  trivet catch inventory --status 5xx
  trivet run frontend --network proxy -- curl -s http://checkout:8080/prices
`
)

// printNextSteps suggests commands. example names one of the user's own workloads.
func printNextSteps(app *cli.App, o devenv.Options, env *devenv.Env, example string) error {
	isOwn := o.Containers != nil || len(o.Programs) > 0
	var variables []string
	proxies := make(map[uint16]string)
	if isOwn {
		for i, url := range env.URLs {
			proxies[o.Programs[i].Port] = url
		}
	} else {
		variables = []string{"SAMPLE_URL=" + strings.TrimSuffix(env.URLs[0], "/")}
	}
	encoded, _ := json.Marshal(proxies) // it has only strings
	source, err := writeShellScript(env, variables...)
	if err := cmp.Or(err, fsutil.WriteFile(env.Path(devdir.ProxiesFile), encoded, 0o600)); err != nil {
		return err
	}
	if isOwn && o.Dir == devdir.Default(app.Getenv) && filepath.Base(os.Args[0]) == os.Args[0] {
		fmt.Fprint(app.Out, "\nThe cluster is up, and commands find it from any terminal.\n")
	} else {
		// The other terminal needs the shop's URL, this cluster's directory, or trivet on its PATH.
		fmt.Fprintf(app.Out, "\nThe cluster is up. In another terminal:\n\n  %s\n", source)
	}
	switch {
	case isOwn:
		printOwnSteps(app.Out, o.Programs, env, example)
	case env.ModulesReason == "":
		fmt.Fprint(app.Out, tryWithModules)
	default:
		fmt.Fprint(app.Out, tryWithoutModules)
	}
	remedy := formatWithSudo(app)
	if !isOwn {
		remedy += ", or docker compose up"
	}
	printLimits(app.Err, env, remedy)
	return nil
}

// printLimits lists the features that the user's privileges or the kernel rule out. remedy says
// how to get the privileges.
func printLimits(w io.Writer, env *devenv.Env, remedy string) {
	if !env.HasRoot {
		fmt.Fprintf(w, "\nThe service map, top, profiles, modules and kernel traces need root.\nTo get them: %s\n", remedy)
		return
	}
	if env.ModulesReason != "" {
		fmt.Fprintf(w, "\nLeft out: %s\n", env.ModulesReason)
	}
	if env.StealReason != "" {
		fmt.Fprintf(w, "\nThe node is using the proxy backend: %s\n", env.StealReason)
	}
}

// newDevApp returns an App for the development cluster. The user's flags and environment may select another.
func newDevApp(app *cli.App, contextFile string) *cli.App {
	dev := cli.NewApp(app.In, app.Out, app.Err, func(name string) (string, bool) {
		if name == "TRIVET_CONFIG" {
			return contextFile, true
		}
		return app.LookupEnv(name)
	})
	dev.Flags.Context = "dev"
	return dev
}

// startConsole serves the web console until stop is called. It returns after printing the
// link or a warning.
func startConsole(ctx context.Context, app *cli.App, contextFile string) (stop func()) {
	dev := newDevApp(app, contextFile)
	ctx, cancel := context.WithCancel(ctx)
	ready, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		err := ui.Serve(ctx, dev, func(link string) {
			fmt.Fprintf(app.Out, "\nConsole: %s\n", link)
			close(ready)
		})
		if err != nil && ctx.Err() == nil {
			app.Warn(fmt.Sprintf("the console is unavailable: %v; to try again, run `trivet ui`", err))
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
