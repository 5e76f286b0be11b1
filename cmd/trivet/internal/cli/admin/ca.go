package admin

import (
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/provision"
	"trivet/internal/errs"
)

// defaultLeafTTL is long because credentials issued offline are not renewed until
// they are in use.
const defaultLeafTTL = 90 * 24 * time.Hour

// NewCACommand returns the "trivet ca" command.
func NewCACommand(app *cli.App) *cobra.Command {
	cmd := &cobra.Command{Use: "ca", Short: "Manage the cluster's certificate authority"}
	o := provision.Options{}
	init := &cobra.Command{
		Use:   "init --dir DIR --cluster NAME",
		Short: "Create a CA and initial credentials",
		Long: `Create a CA and initial credentials.

Writes one credentials directory (ca.crt, tls.crt, tls.key) for each name. Run
the command again with the same --dir and --cluster to add names. No server is
needed.`,
		Example: `  trivet ca init --dir pki --cluster prod --server-name server-1 --operator-name alice`,
		Args:    cli.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			if o.Dir == "" || o.Cluster == "" {
				return errs.Errorf(codes.InvalidArgument, "--dir and --cluster are required").
					WithHint("for example: trivet ca init --dir pki --cluster prod --server-name server-1 --server-name server-2 --server-name server-3")
			}
			issued, err := provision.Init(o, time.Now())
			// Credentials that were written before a failure are listed too.
			for _, m := range issued {
				fmt.Fprintf(app.Out, "%-10s %-24s %s (valid until %s)\n", m.ID.Role, m.ID.Name, m.Dir, m.NotAfter.Format(time.DateOnly))
			}
			if err != nil {
				return err
			}
			fmt.Fprintf(app.Err, "Move %s/%s/root.key to secure offline storage. The running cluster does not need it.\n", o.Dir, provision.CADir)
			return nil
		},
	}
	f := init.Flags()
	f.StringVar(&o.Dir, "dir", "", "Output `directory` for the CA and credentials")
	f.StringVar(&o.Cluster, "cluster", "", "Cluster `name`, used in every identity")
	f.StringArrayVar(&o.Servers, "server-name", nil, "Issue server credentials for this `name` (repeatable)")
	f.StringArrayVar(&o.Nodes, "node-name", nil, "Issue node credentials for this `name` (repeatable)")
	f.StringArrayVar(&o.Clients, "client-name", nil, "Issue client credentials for this `name` (repeatable)")
	f.StringArrayVar(&o.Operators, "operator-name", nil, "Issue operator credentials for this `name` (repeatable)")
	f.BoolVar(&o.Keep, "skip-existing", false, "Skip names that already have credentials")
	f.DurationVar(&o.TTL, "ttl", defaultLeafTTL, "Certificate lifetime")
	cmd.AddCommand(init, newShowCmd(app), newRotateCmd(app))
	return cmd
}

// caDir resolves --dir, which is either the output directory of "ca init" or the CA
// directory within it.
func caDir(dir string) string {
	below := filepath.Join(dir, provision.CADir)
	if info, err := os.Stat(below); err == nil && info.IsDir() {
		return below
	}
	return dir
}
