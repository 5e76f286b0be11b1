package debug

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
)

func newKubeconfigCmd(t *debugTarget) *cobra.Command {
	req := &debugapi.GetDebugKubeconfigRequest{}
	var file string
	cmd := &cobra.Command{
		Use:   "kubeconfig",
		Short: "Write a kubeconfig for the node's Kubernetes API, good for a short time",
		Long: `Write a kubeconfig for the node's Kubernetes API. It is good for a short time, an
hour unless the node's configuration says otherwise, and has the rights that are
bound to the user and the groups. Names that have powers of their own, such as
system:masters, are refused unless that configuration allows them.`,
		Example: `  trivet debug kubeconfig --node node-1 --group developers --file ./kubeconfig
  kubectl --kubeconfig ./kubeconfig get pods`,
		Args: cli.NoArgs,
		RunE: t.with(func(ctx context.Context, api debugsvc.NodeDebugServiceClient, _ []string) error {
			ctx, cancel := t.a.Timeout(ctx)
			defer cancel()
			if req.Id == "" {
				if req.Id = t.a.UserName(); req.Id == "" {
					return cli.Usagef("--user is not set").WithHint("give the name that Kubernetes shall know you by")
				}
			}
			r, err := api.GetDebugKubeconfig(ctx, req)
			if err != nil {
				return err
			}
			// Its mode is 0600 from the beginning.
			if err := cli.WriteNewFile(file, strings.NewReader(r.GetDebugKubeconfig())); err != nil {
				return err
			}
			v := map[string]any{"file": file, "user": req.GetId(), "groups": append([]string{}, req.GetGroups()...)}
			return render.Object(t.a.Printer(), v, func(w io.Writer) error {
				_, err := fmt.Fprintf(w, "%s is the kubeconfig of %s\n", file, render.Clean(req.GetId()))
				return err
			})
		}),
	}
	cmd.Flags().StringVar(&file, "file", "kubeconfig", "`path` of the file; must not exist")
	cmd.Flags().StringVar(&req.Id, "user", "", "`name` towards Kubernetes (default: your user name)")
	cmd.Flags().StringArrayVar(&req.Groups, "group", nil, "`group` towards Kubernetes (repeatable)")
	return cmd
}
