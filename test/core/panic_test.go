//go:build e2e

package core

import (
	"fmt"
	"strings"
	"testing"

	"trivet/dev/devenv"
	"trivet/test/kit/bintest"
	"trivet/test/kit/devtest"
	"trivet/test/kit/fault"
)

// A user's call panics. The client must not carry it to the other servers.
func TestPanicFailsOneCall(t *testing.T) {
	exe := bintest.Build(t, bintest.Program{Package: bintest.Trivet, Tags: fault.Tag})
	c := startClusterWith(t, devenv.Options{Exe: exe, Rootless: true})
	must(t, devtest.AddClient(c.Env, "carol"))
	intercept := []string{"intercept", devenv.SampleName, "--context", "carol", "--all", "--port", fmt.Sprint(startLaptop(t).Port)}
	out, err := c.Command(c.ctx, append(intercept, "--name", fault.PanickingIntercept)...).CombinedOutput()
	if err == nil || !strings.Contains(string(out), "a bug in trivet") {
		t.Fatalf("intercept ended with %v, want the report of a bug:\n%s", err, out)
	}

	counted, logged := 0, 0
	for _, server := range c.Servers {
		n, err := devtest.Metric(c.ctx, server, "trivet_panics_total") // fails if the server has died
		must(t, err)
		log, err := server.LogSince(0)
		must(t, err)
		counted += int(n)
		logged += strings.Count(log, "sessionapi.(*Service).CreateIntercept")
	}
	if counted != 1 || logged != 1 {
		t.Errorf("the servers counted %d panics and logged %d stacks, want 1 and 1", counted, logged)
	}
	c.awaitOutput(c.start(c.NewProcess("intercept", intercept...)), 0, "is active")
	c.awaitAnswer("", laptopAnswer)
}
