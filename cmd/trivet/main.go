package main

import (
	"os"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cmdtree"
	"trivet/local/network/hostsfile"
	"trivet/local/network/sandbox"
)

var commands = cmdtree.Commands

func main() {
	sandbox.RunHelper()
	hostsfile.RunHelper()
	removeLeftovers()
	os.Exit(cli.Main(commands...))
}
