package system

import (
	"fmt"
	"strings"
	"testing"

	"trivet/test/harness"
	"trivet/test/wait"
)

// TestInterceptOfTwoPorts: further ports come and go with their intercept, and
// survive the leader.
func TestInterceptOfTwoPorts(t *testing.T) {
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	local, admin := harness.StartLocal(t), harness.StartLocal(t)
	i := c.Intercept(t, harness.InterceptOptions{
		Name: "both", LocalPort: local.Port, Attach: 1, Args: []string{"--port", fmt.Sprintf("%d:%s", admin.Port, harness.AdminPortName)},
	})
	both := func(want string) {
		t.Helper()
		for name, v := range map[string]*harness.Downstream{"the main port": c.V4, "the further port": c.Admin} {
			wait.For(t, waitTimeout, name+" is answered by "+want, func() error {
				return harness.CheckBackend([]harness.Response{v.Get(t.Context())}, want)
			})
		}
	}
	both(harness.Local)
	if r := c.Trivet(t, harness.ClientContext, "intercept", "list", "-o", "jsonl"); strings.Count(r.Out, "\n") != 1 {
		t.Errorf("the owner sees %s", r.Out)
	}
	// Nobody else gets the further port.
	other := c.Trivet(t, harness.OtherClientContext, "intercept", "create", "mine", "--workload", harness.Workload,
		"--port", fmt.Sprintf("%d:%s", admin.Port, harness.AdminPortName))
	other.WantFailure(t, 5, "conflicts with intercept", "filter")

	leader := c.Leader(t)
	if err := c.Dev.Servers[leader].Kill(); err != nil {
		t.Fatal(err)
	}
	c.Leader(t)
	both(harness.Local)
	c.Restart(t, leader)
	i.Interrupt(t)
	both(harness.App)
	c.WantSameState(t)
}
