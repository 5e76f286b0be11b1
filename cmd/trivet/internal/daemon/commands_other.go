//go:build !linux

package daemon

import (
	"context"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/module/modbundle"
	"trivet/internal/render"
)

// Commands returns a placeholder for each command that requires Linux.
func Commands() []cli.Factory { return render.Map(linuxOnly, newPlaceholder) }

// CheckModule returns an error: loading eBPF programs requires Linux.
func CheckModule(context.Context, *cli.App, *modbundle.Bundle) error {
	return unsupportedError("module verify --load")
}
