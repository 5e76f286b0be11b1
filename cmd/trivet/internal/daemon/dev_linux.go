package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/provision"
	"trivet/internal/devenv"
	"trivet/internal/devenv/demo"
	"trivet/internal/devenv/launch"
	"trivet/local/devdocker"
)

const devStartTimeout = time.Minute

// startNatively starts a cluster whose processes are children of this one.
func startNatively(ctx context.Context, o devOptions, progress progressFunc) (*devCluster, error) {
	options := devenv.Options{Dir: o.Dir, Servers: o.Servers, Nodes: o.Nodes, Listen: o.Listen, Modules: true, Operator: true, Progress: progress}
	options.Sinks.Postgres, options.Sinks.Prometheus.Enabled = o.Postgres, o.Prometheus
	ctx, cancel := context.WithTimeout(ctx, devStartTimeout)
	defer cancel()
	env, err := devenv.Start(ctx, options)
	if err != nil {
		return nil, err
	}
	c := &devCluster{supervise: func(ctx context.Context) error { return env.Supervise(ctx, progress) }, close: env.Close}
	if env.Node != nil {
		c.devStatus = devStatus{
			SampleAddr: strings.Trim(strings.TrimPrefix(env.URLs[0], "http:"), "/"), MetricsAddr: env.Node.AdminAddr,
			ModulesReason: env.ModulesReason, StealReason: env.StealReason,
		}
	}
	return c, nil
}

func demoNatively(ctx context.Context, dir string, out io.Writer) (*demo.Report, error) {
	executable, err := os.Executable()
	if err != nil {
		return nil, err
	}
	return demo.Run(ctx, demo.Options{Dir: dir, Exe: executable, Out: out}), nil
}

func signalNatively(pidFile, signal string) error {
	pid, err := launch.ReadPIDFile(pidFile)
	if err != nil {
		return err
	}
	return unix.Kill(pid, unix.SignalNum("SIG"+signal))
}

func newGuestCmd(app *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:    guestCommand,
		Short:  "Run the container's side of dev and demo",
		Hidden: true,
		Args:   cli.NoArgs,
		RunE:   func(cmd *cobra.Command, _ []string) error { return runGuest(cmd.Context(), app) },
	}
}

// runGuest does in the container what the CLI would do on Linux. Errors that reach the CLI
// as the reply are not returned.
func runGuest(ctx context.Context, app *cli.App) error {
	var r guestRequest
	guest, err := devdocker.Attach(ctx, app.In, os.Stdout, &r)
	if err != nil {
		return err
	}
	guest.CopyLogs(guestDir)
	// The user reads the copies of the logs.
	translate := strings.NewReplacer(guestDir+"/", r.LogPrefix).Replace
	if r.Dev == nil {
		guest.Reply(demoNatively(guest.Context, guestDir, app.Err))
		<-guest.Context.Done()
		return nil
	}
	lock, err := claimDir(guestDir)
	if err != nil {
		return err
	}
	defer lock.Close()
	c, reply, err := startInGuest(guest.Context, r, func(format string, args ...any) {
		fmt.Fprintln(app.Err, translate(fmt.Sprintf(format, args...)))
	})
	if err != nil {
		guest.Reply(nil, errors.New(translate(err.Error())))
		<-guest.Context.Done()
		return nil
	}
	guest.Reply(reply, nil)
	return errors.Join(c.supervise(guest.Context), c.close())
}

func startInGuest(ctx context.Context, r guestRequest, progress progressFunc) (*devCluster, *guestReply, error) {
	o := *r.Dev
	o.Dir = guestDir
	if r.PostgresURL != nil {
		o.Postgres.URLFile = filepath.Join(guestDir, "postgres-url")
		if err := os.WriteFile(o.Postgres.URLFile, r.PostgresURL, 0o600); err != nil {
			return nil, nil, err
		}
	}
	c, err := startNatively(ctx, o, progress)
	if err != nil {
		return nil, nil, err
	}
	reply := &guestReply{devStatus: c.devStatus, Credentials: make(map[string][]byte)}
	for _, name := range credentialFiles {
		reply.Credentials[name], err = os.ReadFile(filepath.Join(guestDir, provision.OperatorDir, devenv.UserName(), name))
		if err != nil {
			return nil, nil, errors.Join(err, c.close())
		}
	}
	return c, reply, nil
}
