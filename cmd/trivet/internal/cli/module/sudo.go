package module

import (
	"os"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/internal/devdir"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/modules"
)

// allowSudo lets cmd upload modules to a cluster of "sudo trivet dev". Its node runs as root, so it
// takes modules that are not built in only with a signature that needs root too.
func (l *Loader) allowSudo(cmd *cobra.Command) *cobra.Command {
	run := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		var dirs []string
		if err := AsCaller(func() error { dirs = l.app.RunningDevDirs(); return nil }); err != nil {
			return err
		}
		if len(dirs) > 0 {
			l.devKey, _ = readKey(devdir.ModuleKey(dirs[0]), modbundle.ParsePrivateKey) // signForDev explains a missing key
		}
		if l.devKey == nil {
			return run(cmd, args)
		}
		return AsCaller(func() error { return run(cmd, args) }) // the cluster is the caller's
	}
	return cmd
}

// isSudoDev reports whether the cluster is one of "sudo trivet dev".
func (l *Loader) isSudoDev() bool {
	dir := l.app.DevDir()
	_, err := os.Stat(devdir.ModuleKey(dir))
	return dir != "" && err == nil
}

// signForDev returns the signature that a cluster of "sudo trivet dev" needs, and otherwise signature.
func (l *Loader) signForDev(b *modbundle.Bundle, digest modbundle.Digest, signature []byte) ([]byte, error) {
	if !l.isSudoDev() || modules.IsBuiltin(b) {
		return signature, nil
	}
	if l.devKey == nil {
		return nil, errs.Errorf(codes.PermissionDenied,
			"module %s is not built in, and could read the memory of every process", b.Manifest.Name).
			WithHint("run this command with sudo, as you did trivet dev")
	}
	return modbundle.Sign(l.devKey, digest), nil
}
