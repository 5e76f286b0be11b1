//go:build e2e

package kubernetes

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"testing"

	"trivet/test/doctest"
	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/nonroot"
	"trivet/test/kit/wait"
)

// loadQuickStart returns the named block of the quick start.
func loadQuickStart(t *testing.T, name string) doctest.Block {
	t.Helper()
	blocks := append(doctest.Load(t, "../../README.md"), doctest.Load(t, "../../docs/guides/install.md")...)
	blocks = slices.DeleteFunc(blocks, func(b doctest.Block) bool { return b.Kubernetes != name })
	if len(blocks) != 1 {
		t.Fatalf("the quick start has %d blocks named %s, want 1", len(blocks), name)
	}
	return blocks[0]
}

// loadInstallCommand returns the quick start's "helm install" command.
func loadInstallCommand(t *testing.T) string {
	t.Helper()
	b := loadQuickStart(t, "install")
	if len(b.Steps) != 1 || len(b.Steps[0].Output) > 0 {
		t.Fatalf("%s: want one command without output", b.Position)
	}
	return b.Steps[0].Command
}

// runBlock runs the commands of a block in a new terminal.
func (u *user) runBlock(t *testing.T, b doctest.Block) *doctest.Session {
	t.Helper()
	for _, step := range b.Steps {
		narrate(t, "$ %s", step.Command)
	}
	s := doctest.NewSession(func(args ...string) harness.Command {
		cmd := u.command(t, args...)
		cmd.Args = slices.Insert(cmd.Args, slices.Index(cmd.Args, "setpriv"), nonroot.WithTUN(true)...)
		return cmd
	})
	s.Run(t, b)
	return s
}

func grantAccess(t *testing.T) { runAsRoot(t, loadQuickStart(t, "grant")) }

// runAsRoot runs a block with kubectl, which other users may be unable to execute.
func runAsRoot(t *testing.T, b doctest.Block) {
	doctest.NewSession(func(args ...string) harness.Command {
		cmd := cluster.Command(t.Context(), kubetest.Laptop, args...)
		return harness.Command{Name: args[0], Path: cmd.Path, Args: cmd.Args[1:]}
	}).Run(t, b)
}

// debugRequest finds and catches a failing request, and replays it to alice's build.
func (l *lifecycle) debugRequest(t *testing.T) {
	script := fmt.Sprintf("#!/bin/sh\nexec %s -name alice\n", cluster.Sample())
	must(t, os.WriteFile(filepath.Join(l.alice.home, "checkout"), []byte(script), 0o755))
	stop := startLoad(t, l.url+"/total")
	l.alice.runBlock(t, loadQuickStart(t, "find"))
	stop()

	b := loadQuickStart(t, "build")
	s := l.alice.runBlock(t, b)
	l.alice.runBlock(t, loadQuickStart(t, "replay"))
	s.Interrupt(t, b)
	narrate(t, "ok: the request that fails in the cluster succeeds in her build\n")
}

// runWithKey needs the build that debugRequest has written.
func (l *lifecycle) runWithKey(t *testing.T) {
	b := loadQuickStart(t, "run")
	s := l.alice.runBlock(t, b)
	// The block has checked that the output has this header.
	baggage := regexp.MustCompile(`'baggage: ([^']*)'`).FindStringSubmatch(s.Output(b))[1]

	req, err := http.NewRequestWithContext(harness.Deadline(t, timeout), http.MethodGet, l.url, nil)
	must(t, err)
	req.Header.Set("Baggage", baggage)
	wait.For(t, timeout, "a request with the key reaches the command", func() error {
		resp, err := caller().Do(req)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if body, _ := io.ReadAll(resp.Body); string(body) != "alice" {
			return fmt.Errorf("the response is %q", body)
		}
		return nil
	})
	must(t, checkBody(t.Context(), l.url, "app"))
	s.Interrupt(t, b)
	narrate(t, "ok: only requests with her key reach the laptop\n")
}
