//go:build e2e

package main

import (
	"errors"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"trivet/test/kit/needs"
	"trivet/test/kit/released"
)

// The second release changed these things without a word in its changelog.
func TestBreaksOfTheSecondRelease(t *testing.T) {
	needs.Proof(t)
	const first, second = "94c87efe", "65c6d580"
	buf, bufErr := exec.Command("../../../.ci/tool", "buf").Output()
	base, baseErr := released.Source(first)
	tree, err := released.Source(second)
	if err := errors.Join(bufErr, baseErr, err); err != nil {
		t.Fatal(err)
	}
	protos, protoErr := compareProtos(strings.TrimSpace(string(buf)), base, tree)
	changes, err := compareTrees(base, tree)
	if err := errors.Join(protoErr, err); err != nil {
		t.Fatal(err)
	}
	if len(protos) != 9 {
		t.Errorf("buf finds %q, want nine violations", protos)
	}
	changes = append(changes, protos...)
	for _, name := range []string{"ReportHealthRequest field 2", "trivet_node_modules_sink_failing", "blocked", "client.Routes", "client.Pod.Lookup"} {
		if !slices.Contains(listNames(changes), name) {
			t.Errorf("the changes %q lack %s", listNames(changes), name)
		}
	}
	if checkChangelog(changes, os.DirFS(base), os.DirFS(tree), first) == nil {
		t.Error("the changelog of the release passes")
	}
	if err := checkChangelog(changes, os.DirFS(base), os.DirFS("../../.."), first); err != nil {
		t.Error(err)
	}
}
