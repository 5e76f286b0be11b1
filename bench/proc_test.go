//go:build linux

package bench

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/procfs"
)

func TestCPUTime(t *testing.T) {
	stat := procfs.ProcStat{UTime: 150, STime: 25, CUTime: 30, CSTime: 4}
	if got, want := cpuTime(stat), 2090*time.Millisecond; got != want {
		t.Errorf("cpuTime() = %v, want %v", got, want)
	}
}

func TestSelectTree(t *testing.T) {
	all := []procfs.ProcStat{{PID: 1}, {PID: 12, PPID: 11}, {PID: 10, PPID: 1}, {PID: 11, PPID: 10}, {PID: 20, PPID: 1}}
	var got []int
	for _, s := range selectTree(all, []int{10, 99}) {
		got = append(got, s.PID)
	}
	if want := []int{10, 11, 12}; !slices.Equal(got, want) {
		t.Errorf("selectTree() = %v, want %v", got, want)
	}
}

func TestElectionTime(t *testing.T) {
	trivet := strings.Join([]string{
		`{"time":"2026-01-02T03:04:05.000000001Z","level":"INFO","msg":"entering leader state","component":"raft"}`,
		`{"time":"2026-01-02T03:04:06Z","level":"INFO","msg":"entering follower state"}`,
		`{"time":"2026-01-02T03:04:07.5Z","level":"INFO","msg":"entering leader state","component":"raft"}`,
		`entering leader state, but not a record`,
	}, "\n")
	want := time.Date(2026, 1, 2, 3, 4, 7, 500e6, time.UTC)
	if at, ok := (trivetDialect{}).electionTime(trivet); !ok || !at.Equal(want) {
		t.Errorf("electionTime() = %v, %v; want %v", at, ok, want)
	}
	etcd := `{"level":"info","ts":"2026-01-02T03:04:07.500Z","caller":"raft/node.go:327","msg":"x became leader at term 3"}`
	if at, ok := (etcdDialect{}).electionTime(etcd); !ok || !at.Equal(want) {
		t.Errorf("electionTime() = %v, %v; want %v", at, ok, want)
	}
	if _, ok := (etcdDialect{}).electionTime("quiet\n"); ok {
		t.Error("electionTime() found an election in an unrelated log")
	}
}
