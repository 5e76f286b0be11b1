//go:build linux

package listener

import (
	"fmt"
	"testing"

	"trivet/internal/errs"
	"trivet/internal/rpc/serverpool"
)

func TestNodeQuota(t *testing.T) {
	q := &nodeQuota{limit: 120, conns: make(map[string]int)}
	spares := 0
	for _, err := q.admitSpare(); err == nil; _, err = q.admitSpare() {
		spares++
	}
	var releases []func()
	for {
		release, err := q.admit(fmt.Sprint("node-", len(releases)))
		if err != nil {
			break
		}
		releases = append(releases, release)
	}
	if spares != 60 || len(releases) != 10 {
		t.Fatalf("admitted %d spares and %d nodes, want 60 and 10", spares, len(releases))
	}

	second, err := q.admit("node-0")
	if err != nil {
		t.Fatalf("another process of an admitted node: %v", err)
	}
	releases[0]()
	if _, err := q.admit("late"); errs.Reason(err) != serverpool.ReasonFull {
		t.Errorf("while a process of node-0 restarts, another node gets %v, want a refusal", err)
	}
	second()
	if _, err := q.admit("late"); err != nil {
		t.Errorf("after node-0 has left: %v", err)
	}
}
