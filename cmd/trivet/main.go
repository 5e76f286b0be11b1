package main

import (
	"os"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cmdtree"
	"trivet/local/sandbox"
	"trivet/local/selfcheck"
)

var commands = cmdtree.Commands

func main() {
	sandbox.RunHelper()
	selfcheck.RunProbe()
	os.Exit(cli.Main(commands...))
}
