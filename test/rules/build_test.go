//go:build linux

package rules

import (
	"bufio"
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"
)

// A log must show progress while one package compiles, and keep the compiler's errors and status.
func TestBuildShowsProgress(t *testing.T) {
	dir := t.TempDir()
	for name, script := range map[string]string{
		"sleep": "",
		"go":    `[ $1 = list ] && echo fmt slow main && exit; echo fmt; echo slow; read -r _; echo "slow.go:1: wrong" >&2; exit 3`,
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte("#!/bin/sh\n"+script), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "sh", "../../.ci/build", "./main")
	var stderr strings.Builder
	cmd.Env, cmd.Stderr = []string{"PATH=" + dir}, &stderr
	compiler, inErr := cmd.StdinPipe() // closing it ends the slow package
	stdout, outErr := cmd.StdoutPipe()
	cmd.Cancel = func() error { return compiler.Close() }
	if err := errors.Join(inErr, outErr, cmd.Start()); err != nil {
		t.Fatal(err)
	}
	progress, seen := regexp.MustCompile(`^\[2/3\] \d+s slow$`), false
	for lines := bufio.NewScanner(stdout); lines.Scan(); {
		if progress.MatchString(lines.Text()) {
			seen = true
			cancel()
		}
	}
	err := cmd.Wait()
	if !seen || cmd.ProcessState.ExitCode() != 3 || stderr.String() != "slow.go:1: wrong\n" {
		t.Errorf("progress seen: %t; result: %v; standard error: %q", seen, err, stderr.String())
	}
}
