// Package admin implements the commands that administer a cluster: operator, node, identity,
// policy, token and ca.
package admin

import (
	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
)

// NewCommand returns the "trivet operator" command.
func NewCommand(a *cli.App) *cobra.Command {
	operator := cli.Group(&cobra.Command{
		Use:   "operator",
		Short: "Maintain and troubleshoot the cluster",
		Long: `Maintain and troubleshoot the cluster.

Most subcommands require the operator role.`,
	})
	raft := cli.Group(&cobra.Command{Use: "raft", Short: "Manage Raft membership and leadership"})
	raft.AddCommand(newListPeersCmd(a), newAddPeerCmd(a), newRemovePeerCmd(a), newTransferCmd(a), newRaftInfoCmd(a))
	snapshot := cli.Group(&cobra.Command{Use: "snapshot", Short: "Back up and restore the cluster state"})
	snapshot.AddCommand(newSnapshotSaveCmd(a), newSnapshotRestoreCmd(a))
	limits := cli.Group(&cobra.Command{Use: "limits", Short: "Manage per-identity and cluster-wide resource limits"})
	limits.AddCommand(newLimitsGetCmd(a), newLimitsSetCmd(a))
	operator.AddCommand(raft, snapshot, limits, newClusterConfigCmd(a), newLogLevelCmd(a), newSessionsCmd(a), newBundleCmd(a), newProfileCmd(a), newActorsCmd(a))
	return operator
}
