//go:build linux

package daemon

import (
	"io"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/output/render"
)

func TestEveryCommandHasAPlaceholder(t *testing.T) {
	f := &clitest.Fixture{T: t, Commands: render.Map(linuxOnly, newPlaceholder)}
	var check func(*cobra.Command)
	check = func(cmd *cobra.Command) {
		for _, sub := range cmd.Commands() {
			check(sub)
		}
		if cmd.HasAvailableSubCommands() || cmd.Hidden {
			return
		}
		args := append(strings.Fields(cmd.CommandPath()), "--config", "file", "-o", "json")
		if cmd.Name() != "node" && cmd.Name() != "server" {
			args = append(args, "arg")
		}
		if _, stderr, code := f.Run(args...); code != render.ExitFailure || !strings.Contains(stderr, "is not supported on") {
			t.Errorf("%v: exit %d, %s; want an unsupported command", args, code, stderr)
		}
	}
	for _, newCommand := range Commands() {
		check(newCommand(f.NewApp(io.Discard, io.Discard)))
	}
}

func TestLocalClusterPlaceholdersPointToCompose(t *testing.T) {
	f := &clitest.Fixture{T: t, Commands: render.Map(linuxOnly, newPlaceholder)}
	for _, command := range []string{"dev", "demo"} {
		if _, stderr, _ := f.Run(command); !strings.Contains(stderr, "docker compose up") {
			t.Errorf("trivet %s printed %q, want a hint to use Compose", command, stderr)
		}
	}
}

func TestNodePlaceholderNamesTheAdminCommand(t *testing.T) {
	f := &clitest.Fixture{T: t, Commands: render.Map(linuxOnly, newPlaceholder)}
	if _, stderr, _ := f.Run("node", "drain", "n1"); !strings.Contains(stderr, "trivet admin node drain n1") {
		t.Errorf("trivet node drain printed %q, want the command under admin", stderr)
	}
}
