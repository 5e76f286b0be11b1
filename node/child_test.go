//go:build linux

package node_test

import (
	"os"
	"os/exec"
	"strings"
	"testing"
)

func TestChildRequiresSupervisorSocket(t *testing.T) {
	t.Parallel()
	null, err := os.Open(os.DevNull)
	if err != nil {
		t.Fatal(err)
	}
	defer null.Close()
	for name, fd3 := range map[string]*os.File{"closed": nil, "not a socket": null} {
		t.Run(name, func(t *testing.T) {
			cmd := exec.CommandContext(t.Context(), os.Args[0], trafficArg)
			cmd.ExtraFiles = []*os.File{fd3}
			out, err := cmd.CombinedOutput()
			const want = "must be started by `trivet node`"
			if cmd.ProcessState.ExitCode() != 1 || !strings.Contains(string(out), want) {
				t.Errorf("traffic process printed %q, %v; want exit status 1 and %q", out, err, want)
			}
		})
	}
}
