package cmdtree

import (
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
	login.NewContextCommand,
	debug.NewCommand,
	doctor.NewCommand,
	intercept.NewCommand,
	login.NewCommand,
	module.NewCommand,
	module.NewSQLCommand,
	admin.NewCommand,
	profile.NewCommand,
	requests.NewCatchCommand,
	requests.NewReplayCommand,
	run.NewCommand,
	run.NewConnectCommand,
	run.NewExecCommand,
	intercept.NewStopCommand,
	status.NewCommand,
	top.NewCommand,
	ui.NewCommand,
	ui.NewComposeCommand,
	status.NewVersionCommand,
	status.NewListCommand,
}, daemon.Commands()...)
