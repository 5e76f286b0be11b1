package debug

import (
	"cmp"
	"context"
	"strings"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/output/outfile"
	"trivet/internal/output/render"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
)

func newKubeconfigCmd(t *debugTarget) *cobra.Command {
	req := &debugapi.GetDebugKubeconfigRequest{}
	var file string
	cmd := &cobra.Command{
		Use:   "kubeconfig",
		Short: "Create a short-lived kubeconfig for a node's Kubernetes API",
		Long: `The kubeconfig is valid for one hour by default and has the permissions bound to
the given user and groups. Privileged names such as system:masters are rejected
unless the node's configuration allows them.

Requires the operator role.`,
		Example: `  trivet debug kubeconfig --node node-1 --group developers --file ./kubeconfig
  kubectl --kubeconfig ./kubeconfig get pods`,
		Args: cli.NoArgs,
		RunE: t.withService(func(ctx context.Context, api debugsvc.NodeDebugServiceClient, _ []string) error {
			ctx, cancel := t.a.LocalTimeout(ctx, cli.DefaultTimeout)
			defer cancel()
			req.Id = cmp.Or(req.Id, t.a.UserName())
			if req.Id == "" {
				return render.Usagef("--user is required").WithHint("specify a Kubernetes user name")
			}
			if err := outfile.Check(file); err != nil {
				return err
			}
			r, err := api.GetDebugKubeconfig(ctx, req)
			if err != nil {
				return err
			}
			if err := outfile.Write(t.a.Out, file, strings.NewReader(r.GetDebugKubeconfig()), 0o600); err != nil {
				return err
			}
			v := map[string]any{"file": file, "user": req.GetId(), "groups": append([]string{}, req.GetGroups()...)}
			return t.a.PrinterBeside(file).Resultf(v, "saved %s for user %s", file, render.Clean(req.GetId()))
		}),
	}
	cmd.Flags().StringVar(&file, "file", "kubeconfig", "Write the kubeconfig to this `file`, or - for standard output")
	cmd.Flags().StringVar(&req.Id, "user", "", "Kubernetes user `name` (default: your login name)")
	cmd.Flags().StringArrayVar(&req.Groups, "group", nil, "Kubernetes `group` (repeatable)")
	return cmd
}
