//go:build e2e

package system

import (
	"fmt"
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// TestMultiPortIntercept checks that an additional port shares the lifecycle of its
// intercept and survives a leader crash.
func TestMultiPortIntercept(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	local, admin := harness.StartLocal(t), harness.StartLocal(t)
	i := c.Intercept(t, harness.InterceptOptions{
		Name: "both", LocalPort: local.Port, Attach: 1, Args: []string{"--port", fmt.Sprintf("%d:%s", admin.Port, harness.AdminPortName)},
	})
	awaitBothPorts := func(want string) {
		t.Helper()
		for name, v := range map[string]*harness.Downstream{"the main port": c.V4, "the additional port": c.Admin} {
			wait.For(t, waitTimeout, name+" is served by "+want, func() error {
				return harness.CheckBackend([]harness.Response{v.Get(t.Context())}, want)
			})
		}
	}
	awaitBothPorts(harness.Local)
	if r := c.Trivet(t, harness.ClientContext, "list", "-o", "json"); strings.Count(r.Out, `"disposition"`) != 1 {
		t.Errorf("list = %s, want one intercept", r.Out)
	}
	// Another client cannot intercept the additional port.
	other := c.Trivet(t, harness.OtherClientContext, "intercept", harness.Workload, "--name", "mine", "--all",
		"--port", fmt.Sprintf("%d:%s", admin.Port, harness.AdminPortName))
	other.WantFailure(t, 5, "conflicts with intercept", "without --all")

	leader := c.Leader(t)
	if err := c.Dev.Servers[leader].Kill(); err != nil {
		t.Fatal(err)
	}
	c.Leader(t)
	awaitBothPorts(harness.Local)
	c.Restart(t, leader)
	i.Interrupt(t)
	awaitBothPorts(harness.App)
	c.WantSameState(t)
}
