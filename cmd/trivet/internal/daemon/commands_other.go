//go:build !linux

package daemon

import (
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/output/render"
)

// Commands returns a placeholder for each command that requires Linux.
func Commands() []cli.Factory { return render.Map(linuxOnly, newPlaceholder) }
