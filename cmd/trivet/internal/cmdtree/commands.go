package cmdtree

import (
	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/admin"
	"trivet/cmd/trivet/internal/cli/debug"
	"trivet/cmd/trivet/internal/cli/doctor"
	"trivet/cmd/trivet/internal/cli/intercept"
	"trivet/cmd/trivet/internal/cli/login"
	"trivet/cmd/trivet/internal/cli/module"
	"trivet/cmd/trivet/internal/cli/profile"
	"trivet/cmd/trivet/internal/cli/requests"
	"trivet/cmd/trivet/internal/cli/run"
	"trivet/cmd/trivet/internal/cli/status"
	"trivet/cmd/trivet/internal/cli/top"
	"trivet/cmd/trivet/internal/cli/ui"
	"trivet/cmd/trivet/internal/daemon"
)

// Commands lists the portable commands, followed by the commands that need Linux.
var Commands = append([]cli.Factory{
	admin.NewCACommand,
	login.NewContextCommand,
	debug.NewCommand,
	doctor.NewCommand,
	admin.NewIdentityCommand,
	intercept.NewCommand,

	login.NewCommand,
	newModuleCommand,
	admin.NewNodeCommand,
	admin.NewCommand,
	admin.NewPolicyCommand,
	run.NewPortForwardCommand,
	profile.NewCommand,
	requests.NewCommand,
	run.NewCommand,
	run.NewConnectCommand,
	run.NewExecCommand,
	intercept.NewStopCommand,
	status.NewCommand,
	admin.NewTokenCommand,
	top.NewCommand,
	ui.NewCommand,
	ui.NewComposeCommand,
	status.NewVersionCommand,
	status.NewWorkloadCommand,
}, daemon.Commands()...)

func newModuleCommand(a *cli.App) *cobra.Command {
	return module.NewCommand(a, daemon.CheckModule)
}
