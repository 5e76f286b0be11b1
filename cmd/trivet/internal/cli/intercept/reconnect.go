package intercept

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/local/runsession"
	"trivet/local/runsession/project"
)

// backgroundArgs is the number of arguments that runDetached appends in place of --detach.
const backgroundArgs = 4

// AddReconnectFlag defines --reconnect.
func AddReconnectFlag(f *pflag.FlagSet, value *bool) {
	f.BoolVar(value, "reconnect", false,
		"Ask the callers of older connections that trivet cannot read, such as gRPC, to reconnect; their queued requests can fail")
	project.MarkSensitive(f, "reconnect")
}

// completeHint returns a function like [cli.App.Scope], which also adds this very command with --reconnect
// to the hint that suggests that flag.
func completeHint(a *cli.App) func(hint string) string {
	return func(hint string) string {
		if hint != client.ReconnectHint {
			return a.Scope(hint)
		}
		args := a.Args
		if runsession.OwnLog() != "" && len(args) > backgroundArgs {
			args = append(slices.Clone(args[:len(args)-backgroundArgs]), "--detach")
		}
		return hint + "; to do so, stop this command and run: " + formatWithReconnect(args)
	}
}

// formatWithReconnect returns a command line in which --reconnect is the last of trivet's own arguments.
func formatWithReconnect(args []string) string {
	end := slices.Index(args, "--")
	if end < 0 {
		end = len(args)
	}
	words := slices.Concat([]string{"trivet"}, args[:end], []string{"--reconnect"}, args[end:])
	return strings.Join(render.Map(words, errs.ShellQuote), " ")
}

// PrintEvent prints an event of this command's own session as a session in the foreground does.
func PrintEvent(a *cli.App, e client.Event) {
	r := &reporter{out: a.ErrLog, scope: completeHint(a), log: newTextLog(normal)}
	r.Event(e)
}

// describeOlder returns the lines that name the older connections of an intercept. A command with --detach
// has returned before the nodes know their protocol.
func describeOlder(i *client.Intercept, complete func(hint string) string) (lines []string) {
	for _, pod := range i.Status().Pods {
		if strings.Contains(pod.Bypassing, "older connection") && !i.Spec().Reconnect {
			return []string{
				fmt.Sprintf("pod %s has %s; requests there are missed if they use HTTP/2 or gRPC", pod.Name, pod.Bypassing),
				"hint: " + complete(client.ReconnectHint),
			}
		}
	}
	return nil
}
