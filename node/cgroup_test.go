//go:build linux

package node

import (
	"testing"

	"trivet/internal/sys/cgroup"
)

func TestModuleLimits(t *testing.T) {
	none := cgroup.Limits{Memory: cgroup.Unlimited, Tasks: cgroup.Unlimited}
	for _, c := range []struct {
		maxMiB     uint32
		node, want cgroup.Limits
	}{
		{0, none, cgroup.Limits{Memory: 2 << 30, CappedMemory: 1 << 30, Tasks: 2048}},
		{0, cgroup.Limits{Memory: 200 << 20, Tasks: 1000}, cgroup.Limits{Memory: 100 << 20, CappedMemory: minProfilerMemory, Tasks: 500}},
		{8192, none, cgroup.Limits{Memory: 8 << 30, CappedMemory: 4 << 30, Tasks: 2048}},
	} {
		if got := (&ModulesConfig{MaxMemoryMiB: c.maxMiB}).limitsWithin(c.node); got != c.want {
			t.Errorf("limitsWithin(%v) with maxMemoryMiB %d = %v, want %v", c.node, c.maxMiB, got, c.want)
		}
	}
}
