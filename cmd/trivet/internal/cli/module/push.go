package module

import (
	"context"
	"errors"
	"os"
	"time"

	"github.com/spf13/cobra"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/console/modview"
	"trivet/internal/module/modbundle"
	"trivet/proto/trivet/module/v1/modulesvc"
)

// modulesAPI is a Modules client with its pool, for streams that need failover.
type modulesAPI struct {
	modulesvc.ModulesClient
	pool *client.Pool
}

// uploadTimeout is the default timeout of commands that upload a bundle. It allows
// for the largest one at 512 kbit/s.
const uploadTimeout = 5 * time.Minute

// withModules returns a RunE function that calls run with a client of the module
// service, within the command's timeout.
func withModules(a *cli.App, run func(context.Context, modulesAPI, []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		timeout := cli.DefaultTimeout
		if name := cmd.Name(); name == "push" || name == "deploy" {
			timeout = uploadTimeout
		}
		ctx, cancel := a.TimeoutOr(cmd.Context(), timeout)
		defer cancel()
		pool, err := a.Dial(ctx)
		if err != nil {
			return err
		}
		defer pool.Close()
		return run(ctx, modulesAPI{modulesvc.NewModulesClient(pool), pool}, args)
	}
}

func newPushCmd(a *cli.App) *cobra.Command {
	var loader *Loader
	cmd := &cobra.Command{
		Use:   "push MODULE",
		Short: "Upload a module without deploying it",
		Long: `Upload a module and store it on a majority of the servers.

MODULE is a bundle, an eBPF object or source, a directory, a built-in module, or
a Tricorder module.json. The signature is read from MODULE` + signatureSuffix + ` if it exists.

Requires the operator role.`,
		Args: cli.OneArg("a MODULE"),
		RunE: withModules(a, func(ctx context.Context, api modulesAPI, args []string) error {
			b, digest, err := push(ctx, api, loader, args[0])
			if err != nil {
				return err
			}
			return showBundle(a, args[0], b, digest)
		}),
	}
	loader = NewLoader(a, cmd)
	return cmd
}

func push(ctx context.Context, api modulesAPI, loader *Loader, name string) (*modbundle.Bundle, modbundle.Digest, error) {
	b, digest, err := loader.Load(ctx, name)
	if err != nil {
		return nil, digest, err
	}
	signature, err := os.ReadFile(name + signatureSuffix)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, digest, err
	}
	raw, err := b.Pack()
	if err != nil {
		return nil, digest, err
	}
	return b, digest, modview.Push(ctx, api.pool, raw, signature)
}
