// Package admin implements "trivet admin", which administers a cluster.
package admin

import (
	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
)

// NewCommand returns the "trivet admin" command.
func NewCommand(a *cli.App) *cobra.Command {
	admin := cli.Group(&cobra.Command{
		Use:        "admin",
		Short:      "Manage access, settings, nodes, servers and backups",
		Long:       `Changes require the operator role. Most lists also accept the viewer role.`,
		SuggestFor: []string{"operator"},
	})
	snapshot := cli.Group(&cobra.Command{
		Use:        "snapshot",
		Short:      "Back up and restore the cluster state",
		SuggestFor: []string{"backup", "restore"},
	})
	snapshot.AddCommand(newSnapshotSaveCmd(a), newSnapshotRestoreCmd(a))
	admin.AddCommand(newCACmd(a), newIdentityCmd(a), newPolicyCmd(a), newTokenCmd(a), newNodeCmd(a), newServerCmd(a), snapshot,
		newGetCmd(a), newSetCmd(a), newUnsetCmd(a), newActorsCmd(a))
	return admin
}
