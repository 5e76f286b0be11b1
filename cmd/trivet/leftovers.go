package main

import (
	"os"
	"slices"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/kube/kubeaccess"
	"trivet/local/files"
	"trivet/local/network/sidecar"
	"trivet/local/requests/inspector"
)

// removeLeftovers removes the secrets that killed commands have left on this machine, and those that have expired.
// Nothing runs in the background on a laptop, so every command does it.
func removeLeftovers() {
	// Daemons keep none of these, and must not wait for another disk.
	if len(os.Args) > 1 && slices.Contains([]string{"server", "node"}, os.Args[1]) {
		return
	}
	files.RemoveAbandoned()
	sidecar.RemoveAbandoned()
	kubeaccess.RemoveExpiredLogins(os.Getenv)
	app := cli.App{LookupEnv: os.LookupEnv}
	if dir, err := app.StateDir(); err == nil {
		inspector.RemoveExpired(dir)
	}
}
