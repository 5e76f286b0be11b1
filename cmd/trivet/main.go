package main

import (
	"os"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cmdtree"
	"trivet/local/network/hostsfile"
	"trivet/local/network/sandbox"
	"trivet/local/selfcheck"
)

var commands = cmdtree.Commands

func main() {
	sandbox.RunHelper()
	selfcheck.RunProbe()
	hostsfile.RunHelper()
	os.Exit(cli.Main(commands...))
}
