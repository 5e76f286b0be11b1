package admin

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/output/outfile"
	"trivet/internal/output/render"
)

// defaultLeafTTL is long because credentials issued offline are not renewed until
// they are in use.
const defaultLeafTTL = 90 * 24 * time.Hour

func newCACmd(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{Use: "ca", Short: "Manage the cluster's certificate authority"}
	cmd.AddCommand(newInitCmd(a), newShowCmd(a), newRotateCmd(a))
	return cmd
}

func newInitCmd(a *cli.App) *cobra.Command {
	var o provision.Options
	names := map[pki.Role]*[]string{
		pki.RoleServer:   &o.Servers,
		pki.RoleNode:     &o.Nodes,
		pki.RoleClient:   &o.Clients,
		pki.RoleOperator: &o.Operators,
	}
	cmd := &cobra.Command{
		Use:   "init CLUSTER [ROLE/NAME...] --dir DIR",
		Short: "Create a CA and initial credentials",
		Long: `Write a credentials directory (ca.crt, tls.crt, tls.key) for each identity. ROLE
is server, node, operator or client. No running server is needed.

Certificates are renewed as they are used. If you choose a lifetime with --ttl,
it is final for clients: their access ends with it.

To add identities later, run the command again. Existing credentials are kept,
unless they have expired.

If the root certificate has less than a year left and root.key is present, the
command also renews the root, and replaces the credentials that you name.`,
		Example: `  trivet admin ca init prod server/server-1 operator/alice --dir pki`,
		Args:    cobra.MinimumNArgs(1),
		PreRunE: func(*cobra.Command, []string) error { return outfile.RefuseStdout("--dir", o.Dir) },
		RunE: func(cmd *cobra.Command, args []string) error {
			o.Cluster, o.Final = args[0], cmd.Flags().Changed("ttl")
			for _, id := range args[1:] {
				role, name, _ := strings.Cut(id, "/")
				list := names[pki.Role(role)]
				if list == nil || name == "" {
					return render.Usagef("invalid identity %q", id).WithHint("use server/NAME, node/NAME, operator/NAME or client/NAME")
				}
				*list = append(*list, name)
			}
			dir := filepath.Join(o.Dir, provision.CADir)
			before, _ := pki.LoadCA(dir) // nil for a new CA; Init reports any other failure
			issued, err := provision.Init(o, time.Now())
			// Credentials that were written before a failure are listed too.
			for _, m := range issued {
				fmt.Fprintf(a.Out, "%-10s %-24s %s (valid until %s)\n", m.ID.Role, m.ID.Name, m.Dir, m.NotAfter.Format(time.DateOnly))
			}
			if err != nil {
				return err
			}
			noteExceptions(a, o, len(args[1:])-len(issued))
			return describeRoot(a, dir, before, o.TTL)
		},
	}
	cmd.Flags().StringVar(&o.Dir, "dir", "", "Output `directory` for the CA and credentials")
	cmd.Flags().DurationVar(&o.TTL, "ttl", defaultLeafTTL, "Lifetime of the certificates; if you set it, those of clients are not renewed")
	_ = cmd.MarkFlagRequired("dir")
	return cmd
}

// noteExceptions says what "ca init" has left as it was, and where --ttl is not final.
func noteExceptions(a *cli.App, o provision.Options, kept int) {
	if kept > 0 {
		a.Printer().Notef("Kept the existing credentials of %d of these identities. "+
			"To replace credentials, delete their directory first.", kept)
	}
	if o.Final && len(o.Operators) > 0 {
		a.Printer().Notef("An operator's certificate is renewed beyond --ttl. To end that access, deny the identity.")
	}
}

// describeRoot says what the user must do about the root in dir. before is nil for a new CA.
func describeRoot(a *cli.App, dir string, before *pki.CA, ttl time.Duration) error {
	ca, err := pki.LoadCA(dir)
	if err != nil {
		return err
	}
	p, expiry := a.Printer(), ca.NotAfter().Format(time.DateOnly)
	switch left := time.Until(ca.NotAfter()); {
	case before != nil && ca.NotAfter().After(before.NotAfter()):
		p.Notef("Renewed the root certificate until %s. Install new credentials on every server.", expiry)
	case left < pki.RootRenewal:
		p.Notef("The root certificate expires on %s, and no certificate outlives it. Please %s.", expiry, pki.RootHint)
	case left+pki.Skew < ttl:
		p.Notef("The certificates are shorter than --ttl, because the root certificate expires on %s.", expiry)
	}
	rootKey := filepath.Join(dir, "root.key")
	if _, err := os.Stat(rootKey); err == nil {
		p.Notef("Move %s to secure offline storage. The running cluster does not need it.", rootKey)
	}
	return nil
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
