package module

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/chunks"
	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/internal/retry"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

// maxPushAttempts bounds the uploads of one bundle when servers fail mid-stream.
const maxPushAttempts = 6

// uploadTimeout is the default timeout of commands that upload a bundle. It allows
// for the largest one at 512 kbit/s.
const uploadTimeout = 5 * time.Minute

// withModules returns a RunE function that calls run with a client of the module
// service, within the command's timeout.
func withModules(a *cli.App, run func(context.Context, modulesvc.ModulesClient, []string) error) func(*cobra.Command, []string) error {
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
		return run(ctx, modulesvc.NewModulesClient(pool), args)
	}
}

func newPushCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "push MODULE",
		Short: "Upload a module without deploying it",
		Long: `Upload a module and store it on a majority of the servers.

MODULE is a bundle file, a source directory, the name of a built-in module, or
a Tricorder module.json. The signature is read from MODULE` + signatureSuffix + ` if it exists.

Requires the operator role.`,
		Args: cli.OneArg("a MODULE"),
		RunE: withModules(a, func(ctx context.Context, api modulesvc.ModulesClient, args []string) error {
			b, digest, err := push(ctx, api, args[0])
			if err != nil {
				return err
			}
			return showBundle(a, args[0], b, digest)
		}),
	}
}

func push(ctx context.Context, api modulesvc.ModulesClient, name string) (*modbundle.Bundle, modbundle.Digest, error) {
	b, digest, err := Load(ctx, name)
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
	backoff := retry.Backoff{Min: 100 * time.Millisecond, Max: 2 * time.Second}
	for attempt := 1; ; attempt++ {
		err := pushOnce(ctx, api, raw, signature)
		if errs.Code(err) != codes.Unavailable || attempt == maxPushAttempts || backoff.Wait(ctx) != nil {
			return b, digest, err
		}
	}
}

func pushOnce(ctx context.Context, api modulesvc.ModulesClient, raw, signature []byte) error {
	stream, err := api.Push(ctx)
	if err != nil {
		return err
	}
	err = stream.Send(&modulev1.PushRequest{Signature: signature})
	if err == nil {
		err = chunks.Copy(func(p []byte) error { return stream.Send(&modulev1.PushRequest{Data: p}) }, bytes.NewReader(raw))
	}
	if err != nil && !errors.Is(err, io.EOF) { // after io.EOF, CloseAndRecv returns the status
		return err
	}
	_, err = stream.CloseAndRecv()
	return err
}
