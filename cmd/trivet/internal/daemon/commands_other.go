//go:build !linux

package daemon

import (
	"context"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/module/modbundle"
	"trivet/internal/render"
)

func linuxCommands() []cli.Factory { return render.Map(linuxOnly, newPlaceholder) }

// CheckModule returns an error: loading eBPF programs requires Linux.
func CheckModule(context.Context, *cli.App, *modbundle.Bundle) error {
	return unsupportedError("module verify --load")
}
