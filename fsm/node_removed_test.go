package fsm

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

// listRemovedNodes describes the records, with times that count from the fixture's start.
func listRemovedNodes(in *interpreter, start int64) (lines []string) {
	for row := range in.m.Root().RemovedNodes {
		from, to := time.Duration(row.GetStart()-start), time.Duration(row.GetEnd()-start)
		lines = append(lines, fmt.Sprintf("%s %s-%s %s", row.GetName(), from, to, row.GetModules()))
	}
	return lines
}

func TestRemovedNodes(t *testing.T) {
	t.Parallel()
	in := newInterpreter(t)
	in.run("bundle snoop a")
	start := in.m.Root().Meta().GetTime()
	check := func(want []string, lines ...string) {
		t.Helper()
		for _, line := range lines {
			in.run(line)
		}
		if diff := cmp.Diff(want, listRemovedNodes(in, start)); diff != "" {
			t.Errorf("after %q (-want +got):\n%s", lines, diff)
		}
	}
	check(nil, "put-node idle", "remove-node idle", "remove-node unknown")
	check(nil, "deploy snoop a", "put-node plain no-modules=1", "remove-node plain")
	// The period begins with the first registration, and ends when the node was last missed.
	first := "n1 1m0s-4m0s [snoop]"
	check([]string{first},
		"wait 1m", "put-node n1", "put-node n2", "assign snoop a n1 n2", "wait 1m", "put-node n1", "presence absent=n1", "wait 1m",
		"presence present=n1", "wait 1m", "presence absent=n1", "wait 1h", "remove-node n1")
	check([]string{first, "n2 1m0s-1h4m0s [snoop]"}, "undeploy snoop", "assign snoop nothing n2", "result snoop n2 SUCCEEDED", "remove-node n2")
	check([]string{"n3 26h4m0s-26h4m0s [snoop]"}, "wait 25h", "deploy snoop a", "put-node n3", "assign snoop a n3", "remove-node n3")
}

func TestRemovedNodesAreBounded(t *testing.T) {
	t.Parallel()
	in := newInterpreter(t)
	in.run("bundle snoop a")
	in.run("deploy snoop a")
	start := in.m.Root().Meta().GetTime()
	module, _ := in.m.Root().Module("snoop")
	for i := range maxRemovedNodes + 3 {
		// The interpreter would verify the whole state after each command.
		node := arguments{positional: []string{fmt.Sprint("n", i)}}
		in.applyEntry(in.stamp(in.putNode(node)), in.stamp(cmdAssign("snoop", module.GetGeneration(), "a", node.pos(0))), in.stamp(in.removeNode(node)))
		in.advance(time.Second)
	}
	if err := in.m.Root().Verify(); err != nil {
		t.Error(err)
	}
	got := listRemovedNodes(in, start)
	if want := []string{" 0s-3s []", "n4 4s-4s [snoop]"}; len(got) != maxRemovedNodes || !slices.Equal(got[:2], want) {
		t.Errorf("%d records begin with %q, want %d and %q", len(got), got[:min(len(got), 2)], maxRemovedNodes, want)
	}
}
