package module

import (
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/module/modbuild"
)

// initView is the output of "module init".
type initView struct {
	Directory string   `json:"directory"`
	Files     []string `json:"files"`
}

func newInitCmd(a *cli.App) *cobra.Command {
	var wasm bool
	cmd := &cobra.Command{
		Use:   "init NAME",
		Short: "Create a new module from a template",
		Long: `Write a working, commented module and trivet's headers to the directory NAME.
With --wasm, the module includes a WebAssembly program, written in C, that
aggregates the events.

To compile the module, you need clang and libbpf's headers. For WebAssembly, you
also need lld.`,
		Example: `  trivet module init exits
  sudo trivet module run ./exits`,
		Args: cli.OneArg("a NAME"),
		RunE: func(_ *cobra.Command, args []string) error {
			dir := filepath.Clean(args[0])
			files, err := modbuild.Init(dir, wasm)
			if err != nil {
				return err
			}
			if filepath.IsLocal(dir) && dir != "." {
				dir = "./" + dir
			}
			return a.Printer().Resultf(initView{dir, files},
				"Created %s with %s.\nRun it with: sudo trivet module run %[1]s", dir, strings.Join(files, ", "))
		},
	}
	cmd.Flags().BoolVar(&wasm, "wasm", false, "Add a WebAssembly program that processes the events")
	return cmd
}
