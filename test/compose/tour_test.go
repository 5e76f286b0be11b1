//go:build e2e

package compose

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"trivet/test/kit/wait"
)

// TestComposeUp follows deploy/README.md. All three contracts must work after one command,
// and go on working with the leader dead.
func TestComposeUp(t *testing.T) {
	c := startStack(t)
	c.checkKeyIsolation()
	c.checkConsole()
	c.awaitCLI("inventory", "top --context developer")
	c.awaitCLI("bestDiscount", "profile checkout --for 2s --context developer")

	// One intercept needs only Docker, and the other is that of a CLI on the host.
	c.runCompose(strings.Fields("exec --detach cli trivet intercept inventory --context developer " +
		"-p 9090 -H x-dev=me -- trivet sample inventory --listen :9090")...)
	c.startIntercept("the laptop")

	check := func(when string) {
		c.awaitBackend("the laptop", when)
		c.awaitOrder("me", "127.0.0.1:9090", when)
		c.awaitOrder("another", ":8080", when)
		c.awaitNewRows()
		c.awaitCLI("root.traffic", "debug logs --node node-1")
	}
	check("at startup")

	leader := c.awaitLeader("")
	c.runCompose("kill", leader)
	c.awaitLeader(leader)
	c.trivet("admin set custom/greeting hello")
	c.awaitCLI("inventory", "admin actors")
	check("with " + leader + " dead")
	c.awaitCLI("quantity: 12", "catch inventory --status 5xx --context developer")
	c.awaitCLI("now 500", "replay --context developer")
	c.trivet("module deploy exec-snoop")
	c.run("/bin/true", "--password=laptop")
	image := c.run("docker", "inspect", "--format", "{{.Image}}", c.containerID("cli")) // it has the label of our project
	c.run("docker", "run", "--rm", "--name", "outsider", "--label", "com.docker.compose.project=other", image, "version")
	c.awaitCLI("cli", "sql", "SELECT DISTINCT workload FROM exec_snoop")
	// A health check comes later than that program, so the node has dealt with it by then.
	c.awaitCLI("--check", "sql --since "+time.Now().UTC().Format(time.RFC3339Nano), "SELECT arguments FROM exec_snoop WHERE workload = 'node-1'")
	if out, err := c.tryTrivet("sql -o jsonl", "SELECT * FROM exec_snoop WHERE pod IS NULL OR pod = 'outsider'"); err != nil || strings.Contains(out, "{") {
		t.Errorf("the node has recorded programs outside its workloads: %v\n%s", err, out)
	}
	if state := c.run("docker", "inspect", "--format", "{{.State.Status}}", c.containerID(leader)); state != "exited" {
		t.Errorf("%s is %s, want it to stay dead", leader, state)
	}
}

// awaitNewRows waits until the module requests has a row of the shop from after the call.
func (c *stack) awaitNewRows() {
	c.t.Helper()
	now := time.Now().UTC().Format(time.RFC3339Nano)
	c.awaitCLI("inventory", "sql --since "+now, "SELECT DISTINCT workload FROM requests WHERE namespace = 'shop'")
}

// awaitCLI repeats [stack.tryTrivet] until it succeeds and prints want.
func (c *stack) awaitCLI(want, words string, more ...string) {
	c.t.Helper()
	wait.For(c.t, waitTimeout, "trivet "+words+" prints "+want, func() error {
		out, err := c.tryTrivet(words, more...)
		if err == nil && !strings.Contains(out, want) {
			err = fmt.Errorf("it printed:\n%s", out)
		}
		return err
	})
}

// checkConsole checks that the host can open the console, but only with the link in the log.
func (c *stack) checkConsole() {
	c.t.Helper()
	if _, err := c.send("GET", consoleURL, ""); err == nil || !strings.Contains(err.Error(), "401") {
		c.t.Errorf("the console without a login: %v, want status 401", err)
	}
	link := regexp.MustCompile(consoleURL + `/login\S+`).FindString(c.runCompose("logs", "cli"))
	if _, err := c.send("GET", link, ""); err != nil {
		c.t.Errorf("the console's link %q: %v", link, err)
	}
}
