package main

import (
	"os"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cmdtree"
	"trivet/local/hostshelper"
	"trivet/local/sandbox"
)

var commands = cmdtree.Commands

func main() {
	sandbox.RunHelper()
	hostshelper.Run()
	os.Exit(cli.Main(commands...))
}
