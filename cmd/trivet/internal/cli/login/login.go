// Package login implements "trivet login" and "trivet context".
package login

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/format"
	"trivet/internal/output/render"
	"trivet/internal/rpc/dialer"
)

// reasonNameRequired is returned by the server if a token matches several names.
const reasonNameRequired = "NAME_REQUIRED"

// credentialsDir is the directory, next to the context file, in which login stores
// credentials.
const credentialsDir = "credentials"

// NewCommand returns the "trivet login" command.
func NewCommand(a *cli.App) *cobra.Command {
	var text, name string
	cmd := &cobra.Command{
		Use:   "login --token TOKEN [--server ADDRESS]",
		Short: "Log in to a cluster with an enrollment token",
		Long: `Exchange the token for a certificate, save a context and make it the current
one. The context is named after the cluster unless you set --context. It
replaces any context with the same name. If a login is interrupted, you can
retry it with the same token.

On Kubernetes, you do not need this command. Every command logs in with your
kubeconfig.`,
		Example: `  trivet login --server trivet.example.com:7400 --token @token.txt`,
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if text == "" {
				return render.Usagef("--token is required").
					WithHint("ask an operator to run: trivet admin token create --role client --name %s", a.UserName())
			}
			token, err := a.ReadToken(text)
			if err != nil {
				return err
			}
			ctx, cancel := a.LocalTimeout(cmd.Context(), cli.DefaultTimeout)
			defer cancel()
			return login(ctx, a, token, name)
		},
	}
	cmd.Flags().StringVar(&text, "token", "", "Enrollment `token`; use @FILE to read a file, or - for standard input")
	cmd.Flags().StringVar(&name, "name", "", "Identity `name`, if the token allows several (default: your login name)")
	return cmd
}

func login(ctx context.Context, a *cli.App, token, name string) error {
	parsed, err := enroll.ParseToken(token)
	if err != nil {
		return err
	}
	file, err := a.ContextFileOrNew()
	if err != nil {
		return err
	}
	servers, err := loginServers(a, file)
	if err != nil {
		return err
	}
	// Name the directory after the token so that a retry reuses the private key.
	dir := filepath.Join(filepath.Dir(file.Path()), credentialsDir, parsed.ID)
	req := enroll.Request{Token: token, Name: name, Servers: servers, Dialer: dialer.FromEnvironment(a.Getenv), Now: a.Now}
	start := time.Now()
	resp, err := enroll.Join(ctx, dir, req)
	if errs.Reason(err) == reasonNameRequired && name == "" && a.UserName() != "" {
		req.Name = a.UserName()
		resp, err = enroll.Join(ctx, dir, req)
	}
	if err != nil {
		return err
	}
	id := resp.Credentials.ID
	c := client.Context{Name: cmp.Or(a.Flags.Context, id.Cluster), Servers: servers, Credentials: dir, Namespace: a.Flags.Namespace}
	// Enrollment took more round trips than a probe needs.
	c.Servers = chooseServers(ctx, c, resp.Servers, min(minProbeTimeout+time.Since(start), maxProbeTimeout))
	old, _ := file.Get(c.Name) // zero if the context is new
	file.Put(c)
	if err := errors.Join(file.Use(c.Name), file.Save()); err != nil {
		return err
	}
	removeUnusedCredentials(file, old.Credentials)
	expiry := resp.Credentials.NotAfter.Local().Format("2006-01-02 15:04")
	a.Printer().Notef("logged in as %s until %s; switched to context %s", id, expiry, c.Name)
	return nil
}

// minProbeTimeout and maxProbeTimeout bound the wait for advertised addresses.
const minProbeTimeout, maxProbeTimeout = 500 * time.Millisecond, 5 * time.Second

// chooseServers returns the addresses of c, followed by the other advertised ones if
// any advertised address leads to the cluster within timeout.
func chooseServers(ctx context.Context, c client.Context, advertised []string, timeout time.Duration) []string {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	others := slices.DeleteFunc(slices.Clone(advertised), func(address string) bool { return slices.Contains(c.Servers, address) })
	var wg sync.WaitGroup
	var reached atomic.Bool
	for _, address := range others {
		wg.Go(func() {
			one := c
			one.Servers, one.Pinned = []string{address}, true
			if pool, err := client.Dial(ctx, one, client.Options{OutageTimeout: -1}); err == nil {
				pool.Close()
				reached.Store(true)
				cancel()
			}
		})
	}
	wg.Wait()
	if !reached.Load() {
		return c.Servers
	}
	return slices.Concat(c.Servers, others)
}

// loginServers returns the addresses from --server, the named context or the
// current context, in that order. Guessing is safe because the token pins the
// cluster's CA.
func loginServers(a *cli.App, file *client.File) ([]string, error) {
	servers := a.Flags.Servers
	if len(servers) == 0 {
		c, err := file.Get(a.Flags.Context)
		if err != nil {
			c, err = file.Get("")
		}
		if err == nil {
			servers = c.Servers
		}
	}
	if len(servers) == 0 {
		return nil, render.Usagef("no server specified").WithHint("use --server HOST:PORT with the address of any server in the cluster")
	}
	for _, s := range servers {
		if err := dialer.ValidateAddress(s); err != nil {
			return nil, err
		}
	}
	return servers, nil
}

// removeUnusedCredentials deletes dir if login created it and no context refers to
// it. Those of a newer build stay. Failure is harmless.
func removeUnusedCredentials(file *client.File, dir string) {
	if dir == "" || filepath.Dir(dir) != filepath.Join(filepath.Dir(file.Path()), credentialsDir) {
		return
	}
	_, err := pki.OpenSource(dir)
	isUsed := slices.ContainsFunc(file.Contexts, func(c client.Context) bool { return c.Credentials == dir })
	if !isUsed && !errors.Is(err, format.ErrNewer) {
		_ = os.RemoveAll(dir)
	}
}
