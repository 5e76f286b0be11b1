//go:build linux

package workload

import (
	"math"
	"os"
	"testing"

	"trivet/internal/output/nodeview"
)

func TestEndedProcessIsReported(t *testing.T) {
	for pid, want := range map[int]bool{0: false, os.Getpid(): false, math.MaxInt32: true} {
		pod := &Pod{Containers: []Container{NewContainer("app", nil, nil, NewProcess(pid))}}
		report := NewSet([]*Workload{{Name: "api", Pods: []*Pod{pod}}}).refresh().Report().GetWorkloads()
		if id := report[0].GetPods()[0].GetContainers()[0].GetId(); (id == nodeview.StoppedProcess) != want {
			t.Errorf("process %d has the ID %q, want stopped = %t", pid, id, want)
		}
	}
}
