//go:build linux

package main

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/clitest"
)

// A new command or flag must replace another once these limits are reached.
func TestSurfaceStaysSmall(t *testing.T) {
	t.Parallel()
	const maxCommands, maxFlags = 75, 130
	runnable, flags := 0, map[string]bool{}
	visitCommands(cli.NewRoot(new(clitest.Fixture).NewApp(nil, nil), commands), func(cmd *cobra.Command) {
		if cmd.Annotations["group"] == "" {
			runnable++
		}
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			flags[f.Name] = true
			if f.Hidden {
				t.Errorf("%s hides --%s; remove it or show it", cmd.CommandPath(), f.Name)
			}
		})
	})
	t.Logf("%d commands and %d flag names", runnable, len(flags))
	if runnable > maxCommands || len(flags) > maxFlags {
		t.Errorf("want at most %d commands and %d flag names", maxCommands, maxFlags)
	}
}

// These are the first guesses of people who know kubectl, curl or Telepresence.
func TestWrongGuessesNameTheFix(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 0, commands...)
	for guess, fix := range map[string]string{
		"logs":                              "trivet debug logs",
		"get pods":                          "trivet list",
		"workload ls":                       "trivet list",
		"requests catch api":                "trivet catch",
		"port-forward api 80":               "trivet connect",
		"leave api":                         "trivet stop",
		"policy list":                       "trivet admin policy list",
		"tokens create":                     "trivet admin token create",
		"node drain n1":                     "trivet admin node drain",
		"module query select":               "trivet sql",
		"modules list":                      "trivet module list",
		"top -l app=api":                    "first argument",
		"top -w":                            "refreshes by itself",
		"top --sort-by latency":             "trivet sql",
		"top --status 500":                  "trivet sql",
		"get nodes -o wide":                 "trivet admin node list",
		"delete policies team":              "trivet admin policy delete",
		"context use-context dev":           "trivet context use",
		"describe deploy/api":               "-o yaml",
		"replay --last":                     "leave it out",
		"run api --path-prefix /a":          "did you mean --route",
		"list -o jsonpath={.items}":         "jq",
		"logs -f api":                       "kubectl logs",
		"run -it api -- sh":                 "leave out -i and -t",
		"intercept api 8080:9000":           "-p 8080:9000",
		"intercept api -p 80 --mirror":      "--wiretap",
		"profile api -o cpu.pprof":          "--save",
		"run -w api":                        "trivet run api",
		"run api go run .":                  "trivet run api -- go run .",
		"profile api --duration 30s":        "--for",
		"intercept api --http-header x-a=b": "--header",
		"catch api --path /order":           "--route",
		"list --json":                       "--output",
	} {
		if _, stderr, code := fx.Run(strings.Fields(guess)...); code != 2 || !strings.Contains(stderr, fix) {
			t.Errorf("trivet %s: exit %d, want a usage error that names %q:\n%s", guess, code, fix, stderr)
		}
	}
	flag, _, _ := fx.Run("--version")
	if command, _, _ := fx.Run("version"); flag != command {
		t.Errorf("--version prints %q, want %q", flag, command)
	}
}

func TestDailyHelpStartsWithExamples(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 0, commands...)
	for name := range strings.FieldsSeq("top profile sql list catch replay run exec stop intercept connect status") {
		help, _, _ := fx.Run(name, "--help")
		if blocks := strings.Split(help, "\n\n"); !strings.HasPrefix(blocks[1], "Examples:") {
			t.Errorf("the help of %s does not start with examples:\n%s", name, help)
		}
	}
}

func TestHintsKeepTheClusterAndNamespace(t *testing.T) {
	t.Parallel()
	a := new(clitest.Fixture).NewApp(nil, nil)
	a.Args, a.Flags.Context, a.Flags.Namespace = []string{"top", "--context", "prod", "-n", "shop"}, "prod", "shop"
	for hint, want := range map[string]string{
		"run 'trivet list' to see them":                   "run 'trivet --context prod -n shop list' to see them",
		"try trivet top -A, or trivet run api -- ls":      "try trivet --context prod top -A, or trivet --context prod -n shop run api -- ls",
		`see "trivet admin node list"`:                    `see "trivet --context prod admin node list"`,
		"trivet cannot do that; run 'trivet login'":       "trivet cannot do that; run 'trivet login'",
		"ask an operator to run 'trivet admin node list'": "ask an operator to run 'trivet admin node list'",
		"run 'trivet top --context other -n a'":           "run 'trivet top --context other -n a'",
	} {
		if got := a.Scope(hint); got != want {
			t.Errorf("Scope(%q) = %q, want %q", hint, got, want)
		}
	}
}

// The help template prints Short itself.
func TestLongDoesNotRepeatShort(t *testing.T) {
	t.Parallel()
	visitCommands(cli.NewRoot(new(clitest.Fixture).NewApp(nil, nil), commands), func(cmd *cobra.Command) {
		firstSentence, _, _ := strings.Cut(cmd.Long, ".")
		if cmd.Long != "" && (strings.HasPrefix(cmd.Long, cmd.Short) || strings.HasPrefix(cmd.Short, firstSentence)) {
			t.Errorf("the Long of %s repeats %q", cmd.CommandPath(), cmd.Short)
		}
	})
}
