//go:build linux

package core

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"trivet/dev/devenv"
	"trivet/dev/launch"
	"trivet/test/kit/bintest"
)

// TestGoExample is also "make example", so it prints what it does.
func TestGoExample(t *testing.T) {
	exe := bintest.Build(t, bintest.Program{Package: "trivet/examples/go"})
	fmt.Println("# Start three servers, a node and a workload.")
	c := startCluster(t)
	callSample := func(wantWithHeader string) {
		t.Helper()
		fmt.Println("GET / with the header:   ", c.awaitAnswer("go", wantWithHeader))
		fmt.Println("GET / without the header:", c.awaitAnswer("", devenv.SampleAnswer))
	}

	fmt.Println("\n# Run the client: go run ./examples/go", devenv.SampleName)
	example := c.start(&launch.Process{Name: "example", Path: exe, Args: []string{devenv.SampleName}, Stderr: os.Stdout})
	c.awaitOutput(example, 0, "answering")
	callSample("hello from Go")

	log, err := example.LogSince(0)
	must(t, err)
	server := c.lastServerIn(log)
	fmt.Printf("\n# Make the client's server, %s, the leader. Kill it, and leave it dead.\n", c.Servers[server].Name)
	c.killAsLeader(server)
	c.awaitOutput(example, int64(len(log)), "connected to")
	callSample("hello from Go")

	fmt.Println("\n# Stop the client.")
	c.interrupt(example)
	callSample(devenv.SampleAnswer)
	fmt.Println("\nThe client is examples/go/main.go. See examples/README.md for clients in Node.")
}

// lastServerIn returns the server to which the example's log last reports a connection.
func (c *cluster) lastServerIn(log string) int {
	c.t.Helper()
	for _, line := range slices.Backward(strings.Split(log, "\n")) {
		for i, server := range c.Servers {
			if line == "connected to "+server.Name {
				return i
			}
		}
	}
	c.t.Fatal("the example reported no connection")
	return 0
}
