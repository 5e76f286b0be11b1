// Package operator implements the "trivet operator" command.
package operator

import (
	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/digest"
)

// NewCommand returns the "trivet operator" command.
func NewCommand(a *cli.App) *cobra.Command {
	operator := cli.Group(&cobra.Command{Use: "operator", Short: "Look after the servers (role operator)"})
	raft := cli.Group(&cobra.Command{Use: "raft", Short: "The servers as replicas"})
	raft.AddCommand(newListPeersCmd(a), newAddPeerCmd(a), newRemovePeerCmd(a), newTransferCmd(a), newRaftInfoCmd(a))
	snapshot := cli.Group(&cobra.Command{Use: "snapshot", Short: "The whole state as a file"})
	snapshot.AddCommand(newSnapshotSaveCmd(a), newSnapshotRestoreCmd(a))
	limits := cli.Group(&cobra.Command{Use: "limits", Short: "What one identity, and the cluster, may hold in the state"})
	limits.AddCommand(newLimitsGetCmd(a), newLimitsSetCmd(a))
	operator.AddCommand(raft, snapshot, limits, newClusterConfigCmd(a), digest.NewCommand(a), newBundleCmd(a), newProfileCmd(a))
	return operator
}
