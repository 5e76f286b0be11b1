// Package clitest runs CLI commands against a fake manager.
package clitest

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"go.uber.org/goleak"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/local/runsession/proctree"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/output"
)

// asMain is the environment variable that makes a test binary act as trivet.
const asMain = "TRIVET_TEST_AS_MAIN"

// Main runs a package's tests and checks for leaked goroutines. In a process
// started by [Fixture.Process], it runs the given commands instead.
func Main(m *testing.M, commands ...cli.Factory) {
	proctree.RunSupervisor(nil)
	if os.Getenv(asMain) != "" {
		os.Exit(cli.Main(commands...))
	}
	goleak.VerifyTestMain(m)
}

var rewrite = flag.Bool("rewrite", false, "update the golden files")

// Epoch is the default time that commands under test see.
var Epoch = time.Date(2026, 11, 30, 12, 0, 0, 0, time.UTC)

// A Fixture runs commands in process against a fake manager.
type Fixture struct {
	Commands []cli.Factory
	T        *testing.T
	Manager  *fakemanager.Manager
	Config   string
	Env      map[string]string
	// Now is the time that commands see.
	Now time.Time
}

// New starts a fake manager with the given number of servers. It creates the
// contexts "shop" (a client, current) and "shop-operator".
func New(t *testing.T, servers int, commands ...cli.Factory) *Fixture {
	t.Helper()
	fx := &Fixture{
		T:        t,
		Commands: commands,
		Manager:  fakemanager.New(t, servers),
		Config:   filepath.Join(t.TempDir(), "context.yaml"),
		Now:      Epoch,
	}
	file := client.NewFile(fx.Config)
	file.Put(client.Context{Name: "shop", Servers: fx.Manager.Addresses(), Credentials: fx.Manager.ClientDir, Namespace: "shop"})
	file.Put(client.Context{Name: "shop-operator", Servers: fx.Manager.Addresses(), Credentials: fx.Manager.OperatorDir, Namespace: "shop"})
	if err := file.Save(); err != nil {
		t.Fatal(err)
	}
	fx.Env = map[string]string{"TRIVET_CONFIG": fx.Config, "HOME": t.TempDir(), "USER": "alice"}
	return fx
}

// NewApp returns an App with the fixture's environment and clock.
func (fx *Fixture) NewApp(out, stderr io.Writer) *cli.App {
	a := cli.NewApp(strings.NewReader(""), out, stderr, func(name string) (string, bool) {
		v, ok := fx.Env[name]
		return v, ok
	})
	a.Now = func() time.Time { return fx.Now }
	return a
}

// Run runs a command and returns its output and exit code.
func (fx *Fixture) Run(args ...string) (out, stderr string, code int) {
	fx.T.Helper()
	var o, e output.Buffer
	ctx, cancel := context.WithTimeout(fx.T.Context(), time.Minute)
	defer cancel()
	code = fx.NewApp(&o, &e).Run(ctx, args, fx.Commands...)
	return o.String(), e.String(), code
}

// normalize replaces the addresses and paths that vary between runs.
func (fx *Fixture) normalize(text string) string {
	for i, addr := range fx.Manager.Addresses() {
		// The replacement has the same length, so tables stay aligned.
		text = strings.ReplaceAll(text, addr, fmt.Sprintf("10.20.30.%d:7400", i+1))
	}
	text = strings.ReplaceAll(text, fx.Config, "/home/alice/context.yaml")
	text = strings.ReplaceAll(text, fx.Manager.ClientDir, "/home/alice/bundle")
	return strings.ReplaceAll(text, fx.Manager.OperatorDir, "/home/alice/operator")
}

// Golden runs each command line and compares the output with testdata/name.txt.
// The -rewrite flag updates the file.
func (fx *Fixture) Golden(name string, lines ...string) {
	fx.T.Helper()
	var b strings.Builder
	for _, line := range lines {
		out, stderr, code := fx.Run(strings.Fields(line)...)
		fmt.Fprintf(&b, "$ trivet %s\n%s", line, fx.normalize(out))
		if stderr != "" {
			fmt.Fprintf(&b, "--- stderr\n%s", fx.normalize(stderr))
		}
		fmt.Fprintf(&b, "--- exit %d\n\n", code)
	}
	path := filepath.Join("testdata", name+".txt")
	if *rewrite {
		if err := os.WriteFile(path, []byte(b.String()), 0o644); err != nil {
			fx.T.Fatal(err)
		}
		return
	}
	want, err := os.ReadFile(path)
	if err != nil {
		fx.T.Fatal(err)
	}
	if d := cmp.Diff(string(want), b.String()); d != "" {
		fx.T.Errorf("%s (-want +got):\n%s", path, d)
	}
}

// Running is a command started by [Fixture.Start].
type Running struct {
	t      *testing.T
	cancel context.CancelCauseFunc
	Out    *output.Lines
	Err    *output.Buffer
	code   chan int
}

// Start runs a command in the background until it exits or the test ends.
func (fx *Fixture) Start(args ...string) *Running {
	fx.T.Helper()
	ctx, cancel := context.WithCancelCause(fx.T.Context())
	run := &Running{t: fx.T, cancel: cancel, Out: output.NewLines(), Err: &output.Buffer{}, code: make(chan int, 1)}
	app := fx.NewApp(nil, run.Err)
	app.Out = run.Out
	go func() { run.code <- app.Run(ctx, args, fx.Commands...) }()
	return run
}

// Interrupt simulates Ctrl-C.
func (r *Running) Interrupt() { r.cancel(cli.ErrInterrupted) }

// AwaitEvent reads -o jsonl output until the named event and returns it.
func (r *Running) AwaitEvent(name string) map[string]any {
	r.t.Helper()
	for {
		line, ok := r.Out.Next(10 * time.Second)
		if !ok {
			r.t.Fatalf("timed out waiting for event %q; stderr: %s", name, r.Err)
		}
		var event map[string]any
		if err := json.Unmarshal([]byte(line), &event); err != nil {
			r.t.Fatalf("not JSON: %s", line)
		}
		if event["event"] == name {
			return event
		}
	}
}

// Wait waits for the command to exit and returns its exit code.
func (r *Running) Wait() int {
	r.t.Helper()
	select {
	case code := <-r.code:
		return code
	case <-time.After(20 * time.Second):
		r.t.Fatal("timed out waiting for the command to exit")
		return -1
	}
}

// Process runs this test binary as trivet.
func (fx *Fixture) Process(args ...string) *exec.Cmd {
	exe, err := os.Executable()
	if err != nil {
		fx.T.Fatal(err)
	}
	cmd := exec.Command(exe, args...)
	cmd.Env = append(os.Environ(), asMain+"=1", "TRIVET_CONFIG="+fx.Config)
	return cmd
}
