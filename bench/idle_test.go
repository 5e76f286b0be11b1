//go:build linux

package bench

import (
	"os"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

func TestCompareUsage(t *testing.T) {
	start := time.Now()
	then := processUsage{at: start, cpu: time.Second, wakeUps: 100}
	now := processUsage{name: "server", at: start.Add(10 * time.Second), cpu: 1500 * time.Millisecond, wakeUps: 130, anonymous: 1 << 20, resident: 4 << 20}
	total, each, err := compareUsage(map[int]processUsage{1: then, 2: then}, map[int]processUsage{1: now, 2: now})
	want := measurement{metricIdleCPU: 100, metricWakeUps: 6, metricMemory: 2}
	if diff := cmp.Diff(want, total); err != nil || diff != "" || each["server (2)"][metricIdleCPU] != 50 {
		t.Errorf("compareUsage() = %v, %v; total (-want +got):\n%s", each, err, diff)
	}
	// A process that has crashed would look cheap.
	if _, _, err := compareUsage(map[int]processUsage{1: then, 2: then}, map[int]processUsage{1: now, 3: now}); err == nil {
		t.Error("a restart went unnoticed")
	}
}

func TestReadUsage(t *testing.T) {
	if u, err := readUsage(os.Getpid()); err != nil || u.cpu <= 0 || u.resident == 0 || u.name == "" {
		t.Errorf("readUsage() = %+v, %v", u, err)
	}
}
