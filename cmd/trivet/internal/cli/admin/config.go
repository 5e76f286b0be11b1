package admin

import (
	"fmt"
	"io"
	"strconv"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// configKeyView is the output form of a configuration key without its value.
type configKeyView struct {
	Key            string `json:"key"`
	Bytes          uint64 `json:"bytes"`
	ModifyRevision uint64 `json:"modifyRevision"`
}

// configView is the output form of a configuration key and its value.
type configView struct {
	Key            string `json:"key"`
	Value          string `json:"value"`
	ModifyRevision uint64 `json:"modifyRevision"`
}

// maxConfigValue matches the state machine's limit on a value.
const maxConfigValue = 512 << 10

func newClusterConfigCmd(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{
		Use:   "config",
		Short: "Manage cluster-wide configuration",
		Long: `Manage cluster-wide configuration.

Keys and values are replicated to all servers. See docs/guides/integrate/peers.md for the keys
that trivet interprets; other keys are stored unchanged.`,
	})
	cmd.AddCommand(newClusterConfigListCmd(a), newClusterConfigGetCmd(a), newClusterConfigSetCmd(a), newClusterConfigDeleteCmd(a))
	return cmd
}

func newClusterConfigListCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List configuration keys",
		Args:  cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			keys, revision, err := cli.ListConfigKeys(q)
			if err != nil {
				return err
			}
			rows := render.Map(keys, func(k *operatorv1.ConfigKey) configKeyView {
				return configKeyView{Key: k.GetKey(), Bytes: k.GetBytes(), ModifyRevision: k.GetModifyRevision()}
			})
			return render.List(a.Printer(), rows, revision, "keys", []render.Column[configKeyView]{
				{Name: "KEY", Value: func(v configKeyView) string { return v.Key }},
				{Name: "SIZE", Value: func(v configKeyView) string { return render.Bytes(v.Bytes) }},
				{Name: "REVISION", Value: func(v configKeyView) string { return strconv.FormatUint(v.ModifyRevision, 10) }},
			})
		}),
	}
}

func newClusterConfigGetCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "get KEY",
		Short: "Print the value of a key",
		Args:  cli.OneArg("a KEY"),
		RunE: a.WithAPI(func(q cli.Request) error {
			r, err := q.API.GetConfig(q.Ctx, &operatorv1.GetConfigRequest{Key: q.Args[0]})
			if err != nil {
				return err
			}
			v := configView{Key: r.GetKey(), Value: string(r.GetValue()), ModifyRevision: r.GetModifyRevision()}
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				_, err := w.Write(r.GetValue())
				return err
			})
		}),
	}
}

func newClusterConfigSetCmd(a *cli.App) *cobra.Command {
	var revision uint64
	cmd := &cobra.Command{
		Use:   "set KEY VALUE",
		Short: "Set the value of a key",
		Long: `Set the value of a key.

VALUE may be @FILE to read a file, or - to read standard input.`,
		Example: `  trivet operator config set telepresence/client.yaml @client.yaml
  trivet operator config set telepresence/excluded-environment AWS_SECRET_ACCESS_KEY`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) != 2 {
				return render.Usagef("%s requires a KEY and a VALUE", cmd.CommandPath()).WithHint("usage: %s", cmd.UseLine())
			}
			return nil
		},
	}
	cmd.RunE = a.WithAPI(func(q cli.Request) error {
		value, err := a.ReadValue("value", q.Args[1], maxConfigValue)
		if err != nil {
			return err
		}
		req := &operatorv1.PutConfigRequest{Key: q.Args[0], Value: value}
		if cmd.Flags().Changed("if-revision") {
			req.IfModifyRevision = &revision
		}
		r, err := q.API.PutConfig(q.Ctx, req)
		if err != nil {
			return err
		}
		v := configKeyView{Key: req.GetKey(), Bytes: uint64(len(value)), ModifyRevision: r.GetRevision()}
		return render.Object(a.Printer(), v, func(w io.Writer) error {
			_, err := fmt.Fprintf(w, "%s set (revision %d)\n", render.Clean(v.Key), v.ModifyRevision)
			return err
		})
	})
	cmd.Flags().Uint64Var(&revision, "if-revision", 0, "Fail unless the key is at this `revision` (0 requires a new key)")
	return cmd
}

func newClusterConfigDeleteCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "delete KEY",
		Short: "Delete a key",
		Args:  cli.OneArg("a KEY"),
		RunE: a.WithAPI(func(q cli.Request) error {
			r, err := q.API.DeleteConfig(q.Ctx, &operatorv1.DeleteConfigRequest{Key: q.Args[0]})
			if err != nil {
				return err
			}
			v := configKeyView{Key: q.Args[0], ModifyRevision: r.GetRevision()}
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				_, err := fmt.Fprintf(w, "%s deleted (revision %d)\n", render.Clean(v.Key), v.ModifyRevision)
				return err
			})
		}),
	}
}
