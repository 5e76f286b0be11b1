package cli

import (
	"github.com/spf13/cobra"

	"trivet/internal/output/render"
)

// RequireStreamingFormat rejects output formats that cannot be written
// incrementally.
func (a *App) RequireStreamingFormat(cmd *cobra.Command) error {
	if f := a.Printer().Format; f == render.JSON || f == render.YAML {
		return render.Usagef("%s streams its output and does not support -o %s", cmd.CommandPath(), f).WithHint("use -o jsonl")
	}
	return nil
}
