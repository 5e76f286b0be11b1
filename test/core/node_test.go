//go:build e2e

package core

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"trivet/dev/devenv"
	"trivet/dev/launch"
	"trivet/internal/auth/provision"
	"trivet/test/kit/bintest"
	"trivet/test/kit/needs"
)

func TestNodeExamples(t *testing.T) {
	needs.Root(t)
	needs.Programs(t, "node")
	const dir = "../../examples/node"
	if _, err := os.Stat(filepath.Join(dir, "node_modules")); err != nil {
		t.Skip("the packages of examples/node are not installed")
	}
	needs.Machine(t)
	node, err := exec.LookPath("node")
	must(t, err)
	script := func(name string) string { return filepath.Join(dir, name+".js") }

	c := startClusterWith(t, devenv.Options{Exe: bintest.Build(t, bintest.Program{Package: bintest.Trivet, Static: true}), Modules: true})
	if c.ModulesReason != "" {
		t.Skip(c.ModulesReason)
	}
	startScript := func(name string, args ...string) *launch.Process {
		return c.start(&launch.Process{Name: name, Path: node, Args: append([]string{script(name)}, args...)})
	}
	telepresence := startScript("telepresence", devenv.SampleName)
	c.awaitOutput(telepresence, 0, "ACTIVE")
	c.awaitAnswer("node", "hello from Node")
	tricorder := startScript("tricorder", nodeName, c.Path(provision.NodesDir, nodeName))
	c.awaitOutput(tricorder, 0, "watching")
	socket := c.Path("node.sock")
	metropolis := c.start(c.NewProcess("metropolis", "debug", "proxy", "--node", nodeName, socket, "--", node, script("metropolis"), socket))
	c.awaitOutput(metropolis, 0, "root.")

	c.killAsLeader(0) // gRPC prefers the first address
	c.awaitAnswer("node", "hello from Node")
	c.awaitAnswer("", devenv.SampleAnswer)
	const module = "oom-kill"
	c.start(c.NewProcess("deploy", "module", "deploy", module))
	c.awaitOutput(tricorder, 0, "DEPLOY "+module)
	c.awaitOutput(metropolis, 0, module)

	c.interrupt(telepresence)
	c.awaitAnswer("node", devenv.SampleAnswer)
}
