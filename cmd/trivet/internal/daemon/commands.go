//go:build linux

package daemon

import (
	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
)

// Commands returns the commands of this package.
func Commands() []cli.Factory {
	return []cli.Factory{newServerCmd, newNodeCmd, newConfigCmd, newDevCmd, newDemoCmd, newSampleCmd, newModuleCmd, newOperatorCmd}
}

// newModuleCmd extends the portable module command.
func newModuleCmd(a *cli.App) *cobra.Command {
	return extendGroup("module", newModuleRunCmd(a))
}

// newOperatorCmd adds the offline tools to the portable operator command.
func newOperatorCmd(a *cli.App) *cobra.Command {
	return extendGroup("operator", newRecoverCmd(a), newStateCmd(a), extendGroup("snapshot", newSnapshotInspectCmd(a), newSnapshotListCmd(a), newSnapshotCatCmd(a)))
}
