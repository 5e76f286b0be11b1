package main

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/errs"
	"trivet/internal/output/render"
)

func TestMain(m *testing.M) {
	if slices.Equal(os.Args[1:], []string{"node", "module"}) { // a worker of "module run"
		main()
	}
	clitest.Main(m)
}

func TestListsInEveryFormat(t *testing.T) {
	t.Parallel()
	for name, lines := range map[string][]string{
		"node": {
			"admin node list", "admin node list -o wide", "admin node list -o json", "admin node list -o yaml", "admin node list -o jsonl",
			"admin node delete n2", "admin node list",
		},
		"workload": {
			"list", "ls -A", "list -o wide", "list -o json", "list process/web -o yaml",
			"list wbe", "list db -n shpo", "list -n nowhere", "list -n nowhere -o json", "list -A -n shop", "list web -A",
		},
		"intercept": {"stop api", "stop api -o json"},
		"operator":  {"admin server transfer s2", "admin server transfer s2 -o json"},
		"context":   {"context list", "context list -o json", "context use shop-operator", "context list", "context use shp"},
	} {
		fx := clitest.New(t, 3, commands...)
		fx.Manager.Populate(clitest.Epoch)
		fx.Golden(name, lines...)
	}
}

func TestBadCommandLines(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, commands...)
	fx.Manager.Populate(clitest.Epoch)
	fx.Golden("usage",
		"intercept web --prot 8080",
		"status --ouput json",
		"status -z",
		"intercpt list",
		"intercept lst",
		"intercpt list --foo",
		"nonsense",
		"status web extra",
		"status -H a=b",
		"status -o jsn",
		"status --timeout soon",
		"status --timeout",
		"status --timeout -1s",
		"status --server localhost",
		"status --context shp",
		"intercept",
		"intercept a b --port 1",
		"intercept --port 8080",
		"intercept web",
		"intercept web --port http",
		"intercept web --port 70000",
		"intercept web --name a:b --port 80",
		"intercept web --port 80 --for -1s",
		"intercept web --port 80 -o json",
		"intercept web --port 80 --detach -- sh",
		"intercept web --port 80 --",
		"intercept web -p 80 --all -H a:b",
		"intercept web -p 80 --replace",
		"intercept web -p 53/UDP",
		"run web --all",
		"run web go run .",
		"run web -- no-such-command",
		"catch",
		"replay a b",
		"replay --list --to 80",
		"context use",
		"intercept lst -o json",
		"module watch exits --for -1s",
		"node list",
		"node drain n1 --grace-period 1m",
		"server run --config server.yaml",
		"admin server list",
		"node",
		"admin ca init prod user/ann --dir pki",
		"intercept web -p 80 --env PATH",
		"intercept web -p 80 --env [ -- sh",
	)
}

func TestHelp(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 0, commands...)
	for _, args := range [][]string{{}, {"--help"}, {"help"}} {
		out, stderr, code := fx.Run(args...)
		for _, word := range []string{"status", "intercept", "admin", "Exit codes:", "--context"} {
			if !strings.Contains(out, word) {
				t.Errorf("trivet %v: help does not mention %q", args, word)
			}
		}
		if code != 0 || stderr != "" {
			t.Errorf("trivet %v: exit %d, stderr %q", args, code, stderr)
		}
	}
	fx.Golden("help", "--help", "run --help", "admin server")
}

func TestEveryCommandIsDocumented(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 0, commands...)
	root := cli.NewRoot(fx.NewApp(nil, nil), commands)
	nouns := map[string]bool{}
	for _, cmd := range root.Commands() {
		if nouns[cmd.Name()] {
			t.Errorf("duplicate command %s", cmd.Name())
		}
		nouns[cmd.Name()] = true
		for _, sub := range append(cmd.Commands(), cmd) {
			if sub.Short == "" || strings.HasSuffix(sub.Short, ".") || (sub.Args == nil && sub.Name() != "show" && sub.Runnable()) {
				t.Errorf("%s: Short = %q; want a summary without a final period, and an Args validator", sub.CommandPath(), sub.Short)
			}
		}
	}
}

func TestServerErrors(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, commands...)
	fx.Manager.Populate(clitest.Epoch)
	for _, tt := range []struct {
		err  *errs.Error
		exit int
	}{
		{errs.New(codes.PermissionDenied, "ROLE_DENIED", "role client may not list sessions").WithHint("ask an operator"), 4},
		{errs.New(codes.FailedPrecondition, "INTERCEPT_CONFLICT", "taken"), 5},
		{errs.New(codes.Internal, "BROKEN", "a broken\nstate"), 1},
		{errs.New(codes.DeadlineExceeded, "SLOW", "too slow"), 7},
	} {
		fx.Manager.InjectErrors("ListNodes", tt.err, tt.err)
		_, stderr, code := fx.Run("admin", "node", "list")
		if code != tt.exit || strings.Contains(stderr, "rpc error") || strings.Count(stderr, "\n") > 2 {
			t.Errorf("%s: exit %d, %q", tt.err.Code, code, stderr)
		}
		_, stderr, _ = fx.Run("admin", "node", "list", "-o", "json")
		var v struct {
			Error struct{ Code, Reason, Message, Hint string }
		}
		if err := json.Unmarshal([]byte(stderr), &v); err != nil || v.Error.Reason != tt.err.Reason || v.Error.Hint != tt.err.Hint {
			t.Errorf("%s: %v: %s", tt.err.Code, err, stderr)
		}
	}
}

func TestTimeoutAndNoServer(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, commands...)
	unavailable := errs.New(codes.Unavailable, "NO_QUORUM", "no leader")
	for range 100 {
		fx.Manager.InjectErrors("ListNodes", unavailable)
	}
	// The first answer must arrive in time, even on a busy machine.
	if _, stderr, code := fx.Run("admin", "node", "list", "--timeout", "5s"); code != 6 || !strings.Contains(stderr, "no leader") {
		t.Errorf("no leader: exit %d, %q", code, stderr)
	}
	fx.Manager.Server("s1").Kill()
	if _, stderr, code := fx.Run("admin", "node", "list", "--timeout", "30s"); code != 6 || !strings.Contains(stderr, "the server cannot be reached") {
		t.Errorf("no server: exit %d, %q", code, stderr)
	}
}

func TestGlobalFlagsFromEnvironment(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 2, commands...)
	fx.Manager.Populate(clitest.Epoch)
	fx.Env["TRIVET_OUTPUT"] = "json"
	fx.Env["TRIVET_NAMESPACE"] = "other"
	fx.Env["TRIVET_CONTEXT"] = "shop-operator"
	fx.Env["TRIVET_SERVER"] = fx.Manager.Servers[1].Address
	out, _, code := fx.Run("list")
	if code != 0 || !strings.Contains(out, `"name": "db"`) || strings.Contains(out, `"web"`) {
		t.Errorf("exit %d, %s", code, out)
	}
	calls := fx.Manager.Calls("ListWorkloads")
	if len(calls) != 1 || calls[0].Server != "s2" {
		t.Errorf("calls = %+v", calls)
	}
	// Flags take precedence.
	if out, _, _ = fx.Run("list", "-n", "shop", "-o", "jsonl"); !strings.HasPrefix(out, `{"name":"web"`) {
		t.Errorf("with flags: %s", out)
	}
	fx.Env["TRIVET_TIMEOUT"] = "soon"
	if _, stderr, code := fx.Run("list"); code != 2 || !strings.Contains(stderr, "TRIVET_TIMEOUT") {
		t.Errorf("exit %d, %s", code, stderr)
	}
}

func TestVersionNeedsNoServer(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 0, commands...)
	delete(fx.Env, "TRIVET_CONFIG")
	out, _, code := fx.Run("version", "-o", "json")
	var v struct{ Version, Go string }
	if err := json.Unmarshal([]byte(out), &v); err != nil || code != 0 || v.Version == "" || !strings.HasPrefix(v.Go, "go") {
		t.Errorf("exit %d, %v: %s", code, err, out)
	}
	if out, _, _ = fx.Run("version"); !strings.HasPrefix(out, "trivet ") || strings.Count(out, "\n") != 1 {
		t.Errorf("version = %q", out)
	}
	if _, stderr, code := fx.Run("status"); code != 3 || !strings.Contains(stderr, "no context file") {
		t.Errorf("status without contexts: exit %d, %q", code, stderr)
	}
}

func TestDaemonChecks(t *testing.T) {
	fx := clitest.New(t, 1, commands...)
	path := filepath.Join(t.TempDir(), "server.yaml")
	write := func(text string) {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write("name: s1\ndataDirr: /data\n")
	if _, stderr, code := fx.Run("server", "--config", path, "--check", "config"); code != 2 || !strings.Contains(stderr, `did you mean "dataDir"?`) {
		t.Errorf("an unknown key: exit %d, %s", code, stderr)
	}
	var status atomic.Int32
	admin := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(int(status.Load())) }))
	defer admin.Close()
	write("admin: " + admin.Listener.Addr().String())
	for _, daemon := range []string{"server", "node"} {
		for answer, want := range map[int32]int{http.StatusOK: 0, http.StatusServiceUnavailable: 6} {
			status.Store(answer)
			if _, stderr, code := fx.Run(daemon, "--config", path, "--check", "ready"); code != want {
				t.Errorf("%s answers %d: exit %d, want %d: %s", daemon, answer, code, want, stderr)
			}
		}
	}
	t.Setenv("TRIVET_NODE_LOGLEVEL", "debug")
	if _, stderr, code := fx.Run("node", "--config", path); code != 2 || !strings.Contains(stderr, "TRIVET_NODE_LOG_LEVEL") {
		t.Errorf("a misspelled variable: exit %d, %s", code, stderr)
	}
}

func TestUnknownSubcommandsFail(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 0, commands...)
	var check func(*cobra.Command)
	check = func(cmd *cobra.Command) {
		if !cmd.HasSubCommands() {
			return
		}
		path := strings.TrimPrefix(cmd.CommandPath(), "trivet") + " bogus"
		for _, line := range []string{path, "help" + path} {
			if _, stderr, code := fx.Run(strings.Fields(line)...); code != render.ExitUsage || !strings.Contains(stderr, "unknown command") {
				t.Errorf("%q: exit %d, %s; want an unknown command error", line, code, stderr)
			}
		}
		for _, sub := range cmd.Commands() {
			check(sub)
		}
	}
	check(cli.NewRoot(fx.NewApp(nil, nil), commands))
}
