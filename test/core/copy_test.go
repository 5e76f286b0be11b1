//go:build e2e

package core

import (
	"fmt"
	"os"
	"regexp"
	"testing"

	"trivet/dev/devenv"
	"trivet/dev/launch"
)

// A second daemon starts with the node's credentials, on a machine that lacks the node's pods.
func TestCopyOfNode(t *testing.T) {
	c := startCluster(t)
	port := fmt.Sprint(startLaptop(t).Port)
	intercept := func(name string) {
		c.awaitOutput(c.start(c.NewProcess(name, "intercept", devenv.SampleName,
			"--name", name, "--header", "x-example="+name, "--port", port, "--via", "relay")), 0, "is active")
	}
	intercept("before")

	admin, err := launch.FreeAddrs(1)
	must(t, err)
	must(t, os.WriteFile(c.Path("none.yaml"), []byte("workloads: []\n"), 0o600))
	conf := c.NodeConfig(nodeName, c.Addresses, c.Path("none.yaml"))
	conf["stateDir"], conf["listen"], conf["admin"], conf["steal"] = c.Path("copy"), "127.0.0.1:0", admin[0], c.StealBackend
	conf["modules"] = map[string]any{"enabled": false}
	must(t, c.SaveConfig("copy", conf))
	second := c.NewProcess("copy", "node", "--config", c.ConfigPath("copy"))
	second.AdminAddr = admin[0]
	c.awaitOutput(c.start(second), 0, "another daemon is connected")

	finding := regexp.MustCompile(`the one at (\S+:\d+) serves the node, and the one at (\S+:\d+) is refused`)
	awaitFinding := func(want bool) {
		t.Helper()
		c.await("run doctor", func() error {
			out, _ := c.Command(c.ctx, "doctor", "-o", "json").CombinedOutput() // it fails if it finds the copy
			m := finding.FindStringSubmatch(string(out))
			if found := m != nil && m[1] != m[2]; found != want {
				return fmt.Errorf("it names two addresses: %t, want %t:\n%s", found, want, out)
			}
			return nil
		})
	}
	awaitFinding(true)
	c.awaitAnswer("before", laptopAnswer)
	intercept("during")
	c.awaitAnswer("during", laptopAnswer)

	// Whichever daemon is left serves the node.
	must(t, second.Stop())
	c.awaitAnswer("before", laptopAnswer)
	must(t, second.Start())
	must(t, c.Node.Stop())
	must(t, second.WaitReady(c.ctx))
	awaitFinding(false)
}
