//go:build e2e

package system

import (
	"fmt"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"trivet/internal/output/render"
	"trivet/test/kit/harness"
)

// TestDefaultLeavesOthersAlone starts run and intercept with only a port, and tries the
// command that each suggests, beside a caller who has no key.
func TestDefaultLeavesOthersAlone(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	c.CLIEnv = []string{"http_proxy=", "HTTP_PROXY=", "no_proxy=", "NO_PROXY="}
	port, requests := serveName(t, "mine")
	other := newReusingCaller(t, c.V4)
	other.want("X-Other: 1", harness.App)

	keys := map[string]bool{}
	for _, command := range [][]string{{"intercept"}, {"run", "--network", "proxy"}} {
		p := startCLI(t, command[0], c.Env(harness.ClientContext), append(command, harness.Workload, "-p", fmt.Sprint(port, ":", harness.PortName))...)
		key := p.await(t, `only your requests, with key=([\w-]+)`)[1]
		keys[key] = true
		before := requests.Load()
		other.want("X-Other: 1", harness.App)
		newReusingCaller(t, c.V6).want("Baggage: trivet=guess", harness.App)

		// The line has only plain and single-quoted words.
		try := regexp.MustCompile(`'[^']*'|\S+`).FindAllString(p.await(t, `try: trivet (.*)\n`)[1], -1)
		for i := range try {
			try[i] = strings.Trim(try[i], "'")
		}
		if r := c.Trivet(t, harness.ClientContext, try...); r.Code != 0 || requests.Load() != before+1 {
			t.Errorf("%q: %+v; the local process got %d requests, want 1", try, r, requests.Load()-before)
		}
		_ = p.Signal(syscall.SIGINT)
		p.wantExit(t, render.ExitInterrupt, "")
		other.want("X-Other: 1", harness.App)
	}
	if len(keys) != 1 {
		t.Errorf("keys = %v, want the same for both commands", keys)
	}
}
