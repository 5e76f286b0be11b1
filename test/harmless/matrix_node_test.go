//go:build e2e

package harmless

import (
	"fmt"
	"math/bits"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"trivet/test/kit/harness"
)

const chartFile, unitFile = "../../deploy/helm/trivet/templates/node.yaml", "../../deploy/packages/trivet-node.service"

// readChartCapabilities returns those that the chart gives to every node. The others are for modules,
// debugging and old kernels, which this node does without.
func readChartCapabilities(t *testing.T) (names []string) {
	list := regexp.MustCompile(`(?s)drop: \[ALL\].*? add:\n(.*?)volumeMounts:`).FindStringSubmatch(readFile(t, chartFile))
	if list == nil {
		t.Fatalf("%s lists no capabilities", chartFile)
	}
	unconditional := regexp.MustCompile(`(?s)\{\{- if .*?\{\{- end \}\}`).ReplaceAllString(list[1], "")
	for _, item := range regexp.MustCompile(`(?m)^ *- (\w+)`).FindAllStringSubmatch(unconditional, -1) {
		names = append(names, item[1])
	}
	return names
}

func readUnitCapabilities(t *testing.T) (names []string) {
	for line := range strings.Lines(readFile(t, unitFile)) {
		if list, ok := strings.CutPrefix(line, "CapabilityBoundingSet="); ok {
			names = append(names, strings.Fields(strings.ReplaceAll(list, "CAP_", ""))...)
		}
	}
	return names
}

// startConfinedNode replaces the node with one that has exactly the capabilities of the chart or the unit.
// A new node also knows nothing of the ports that earlier cells have used.
func startConfinedNode(t *testing.T, c *harness.Cluster, source string) {
	names := map[string]func(*testing.T) []string{"chart": readChartCapabilities, "unit": readUnitCapabilities}[source](t)
	set := strings.ToLower(strings.Join(names, ",+"))
	// The priority stands for the CPU that the chart requests. A node without enough gives up its intercepts.
	script := fmt.Sprintf("#!/bin/sh\nexec nice -n -15 setpriv --bounding-set -all,+%s --inh-caps -all %s \"$@\"\n", set, harness.Binary(t))
	c.NodeBinary = filepath.Join(t.TempDir(), "confined")
	if err := writeExecutable(c.NodeBinary, script); err != nil {
		t.Fatal(err)
	}
	if err := c.Node.Stop(); err != nil {
		t.Fatal(err)
	}
	c.StartNode(t, 0)

	_, rest, _ := strings.Cut(readFile(t, fmt.Sprintf("/proc/%d/status", c.TrafficPID(t))), "CapEff:")
	var effective uint64
	if _, err := fmt.Sscanf(rest, "%x", &effective); err != nil || bits.OnesCount64(effective) != len(names) {
		t.Fatalf("the node has the capabilities %#x, want %s: %v", effective, names, err)
	}
}

// writeExecutable keeps the open file from a concurrent fork, which would make running it fail.
func writeExecutable(path, text string) error {
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	return os.WriteFile(path, []byte(text), 0o700)
}

func readFile(t *testing.T, path string) string {
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}
