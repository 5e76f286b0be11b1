package cmdtree

import (
	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/ca"
	"trivet/cmd/trivet/internal/cli/contexts"
	"trivet/cmd/trivet/internal/cli/debug"
	"trivet/cmd/trivet/internal/cli/doctor"
	"trivet/cmd/trivet/internal/cli/identity"
	"trivet/cmd/trivet/internal/cli/intercept"
	"trivet/cmd/trivet/internal/cli/login"
	"trivet/cmd/trivet/internal/cli/module"
	"trivet/cmd/trivet/internal/cli/node"
	"trivet/cmd/trivet/internal/cli/operator"
	"trivet/cmd/trivet/internal/cli/policy"
	"trivet/cmd/trivet/internal/cli/portforward"
	"trivet/cmd/trivet/internal/cli/profile"
	"trivet/cmd/trivet/internal/cli/requests"
	"trivet/cmd/trivet/internal/cli/run"
	"trivet/cmd/trivet/internal/cli/status"
	"trivet/cmd/trivet/internal/cli/token"
	"trivet/cmd/trivet/internal/cli/top"
	"trivet/cmd/trivet/internal/cli/ui"
	"trivet/cmd/trivet/internal/cli/version"
	"trivet/cmd/trivet/internal/cli/workload"
	"trivet/cmd/trivet/internal/daemon"
)

// Commands lists the portable commands, followed by those that need Linux.
var Commands = append([]cli.Factory{
	ca.NewCommand,
	contexts.NewCommand,
	debug.NewCommand,
	doctor.NewCommand,
	identity.NewCommand,
	intercept.NewCommand,
	intercept.NewProjectCommand,
	login.NewCommand,
	newModuleCommand,
	node.NewCommand,
	operator.NewCommand,
	policy.NewCommand,
	portforward.NewCommand,
	profile.NewCommand,
	requests.NewCommand,
	run.NewCommand,
	run.NewConnectCommand,
	run.NewExecCommand,
	run.NewStopCommand,
	status.NewCommand,
	token.NewCommand,
	top.NewCommand,
	ui.NewCommand,
	ui.NewComposeCommand,
	version.NewCommand,
	workload.NewCommand,
}, daemon.Commands()...)

func newModuleCommand(a *cli.App) *cobra.Command {
	return module.NewCommand(a, daemon.CheckModule)
}
