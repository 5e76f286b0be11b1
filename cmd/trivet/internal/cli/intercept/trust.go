package intercept

import (
	"bufio"
	"fmt"
	"net/netip"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/output/render"
	"trivet/local/files"
	"trivet/local/runsession/project"
	"trivet/local/session"
)

// mayHavePort reports whether a destination may be HOST:PORT, whose name is put into the hosts file.
func mayHavePort(destination string) bool {
	_, addrErr := netip.ParseAddr(destination)
	_, prefixErr := netip.ParsePrefix(destination)
	isSubnet := (addrErr == nil || prefixErr == nil) && !strings.Contains(destination, ",")
	return strings.Contains(destination, ":") && !isSubnet
}

// listSensitive returns the settings of file that need the user's trust.
func listSensitive(file *project.File, root *cobra.Command) []string {
	return file.ListSensitive(projectFlags(root), func(flag, value string) bool {
		switch flag {
		case "env", "volume":
			return !files.OnlyExcludes(value)
		case "also-proxy":
			return mayHavePort(value)
		}
		return flag == "to" && !session.IsLoopback(value)
	})
}

// checkTrust asks about the sensitive settings of file that the user has not accepted. Without a
// terminal, it refuses them.
func checkTrust(a *cli.App, file *project.File, root *cobra.Command) error {
	sensitive := listSensitive(file, root)
	if len(sensitive) == 0 {
		return nil
	}
	problem := "has settings that need your trust"
	if dir, err := a.StateDir(); err == nil { // without one, nothing is trusted
		switch trust := project.TrustOf(dir, file.Path); {
		case trust.Covers(sensitive):
			return nil
		case trust.Exists():
			problem = "has changed since you trusted it"
		}
	}
	const risk = "they can run code on this machine, expose its data or affect other users"
	if isTerminal(a.In) && isTerminal(a.Err) {
		fmt.Fprintf(a.Err, "%s %s; %s:\n  %s\nAccept them? [y/N] ",
			render.Clean(file.Path), problem, risk, strings.Join(render.Map(sensitive, render.Clean), "\n  "))
		if readYes(a) {
			return grantTrust(a, file, sensitive)
		}
		return render.Usagef("%s is not trusted", file.Path).WithHint("to ignore the file, add --project none")
	}
	return render.Usagef("%s %s", file.Path, problem).WithMeta(render.DetailKey, strings.Join(sensitive, "\n")).
		WithHint("%s; to accept them, give run, intercept, catch or replay the flag --trust", risk)
}

func isTerminal(stream any) bool {
	f, ok := stream.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}

// readYes reads one line from the terminal.
func readYes(a *cli.App) bool {
	line, _ := bufio.NewReader(a.In).ReadString('\n') // no answer means no
	answer := strings.ToLower(strings.TrimSpace(line))
	return answer == "y" || answer == "yes"
}

// grantTrust accepts these settings of file until they change.
func grantTrust(a *cli.App, file *project.File, sensitive []string) error {
	if len(sensitive) == 0 {
		return nil
	}
	dir, err := a.StateDir()
	if err != nil {
		return err
	}
	return project.TrustOf(dir, file.Path).Grant(sensitive)
}
