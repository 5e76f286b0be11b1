package main

import (
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"

	"trivet/test/kit/released"
)

//go:embed testdata/log_test.go
var logRecorder []byte

// recordLogs runs the tests of the release's state machine, with a hook that sees each entry and a test that
// generates a long log.
func recordLogs(commit, dir string) error {
	source, err := released.Source(commit)
	if err != nil {
		return err
	}
	work, err := os.MkdirTemp("", "trivet-record-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)
	machine, err := os.ReadFile(filepath.Join(source, "fsm", "machine.go"))
	if err != nil {
		return err
	}
	machine = regexp.MustCompile(`(?m)^func \(m \*Machine\) Apply\(.*\{$`).ReplaceAll(machine, []byte("$0\nonApply(m, pos, e)"))
	machine = append(machine, "var onApply func(*Machine, Position, *commandv1.Entry)\n"...)
	replace := map[string]string{}
	for name, content := range map[string][]byte{"machine.go": machine, "record_test.go": logRecorder} {
		replace[filepath.Join(source, "fsm", name)] = filepath.Join(work, name)
		err = errors.Join(err, os.WriteFile(filepath.Join(work, name), content, 0o600))
	}
	overlay := filepath.Join(work, "overlay.json")
	index, _ := json.Marshal(map[string]any{"Replace": replace}) // strings always encode
	if err := errors.Join(err, os.WriteFile(overlay, index, 0o600)); err != nil {
		return err
	}
	cmd := exec.Command("go", "-C", source, "test", "-overlay", overlay, "-vet=off", "-count=1", "./fsm",
		"-skip=Release", // those tests apply the logs of the earlier releases
		"-rapid.checks=1", "-rapid.seed=1", "-logs", filepath.Join(dir, "logs.gob.gz"))
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w\n%s", err, out)
	}
	return nil
}
