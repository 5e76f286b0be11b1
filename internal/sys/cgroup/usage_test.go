//go:build linux

package cgroup

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/prometheus/procfs"
)

func TestReadUsage(t *testing.T) {
	t.Parallel()
	const (
		pressure = "some avg10=0.00 avg60=0.00 avg300=0.00 total=700\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=600\n"
		slice    = "kubepods.slice/kubepods-pod1.slice/"
		scope    = slice + "cri-containerd-c.scope/"
	)
	// The container has a memory limit, and only its pod has a CPU quota.
	limited := Usage{CPU: 5e6, CPUWait: 7e5, Quotas: [2]Quota{1: {152, 94}}, OOMKills: 2, CPULimit: 250, Memory: 700, MemoryLimit: 4096}
	legacy := func(prefix string) []procfs.Cgroup {
		return []procfs.Cgroup{
			{HierarchyID: 2, Controllers: []string{"memory"}, Path: prefix + "/pod/c"},
			{HierarchyID: 1, Controllers: []string{"cpu", "cpuacct"}, Path: prefix + "/pod/c"},
			{Path: prefix + "/pod/c"},
		}
	}
	hybrid := map[string]string{
		"unified/pod/c/cpu.pressure":         pressure,
		"cpuacct/pod/c/cpuacct.usage":        "5000000\n",
		"cpu/pod/c/cpu.cfs_quota_us":         "-1\n",
		"cpu/pod/c/cpu.stat":                 "nr_periods 0\nnr_throttled 0\nthrottled_time 0\n",
		"cpu/pod/cpu.cfs_quota_us":           "12500\n",
		"cpu/pod/cpu.cfs_period_us":          "50000\n",
		"cpu/pod/cpu.stat":                   "nr_periods 152\nnr_throttled 94\nthrottled_time 9\n",
		"memory/pod/memory.limit_in_bytes":   "9223372036854771712\n",
		"memory/pod/c/memory.limit_in_bytes": "4096\n",
		"memory/pod/c/memory.usage_in_bytes": "1000\n",
		"memory/pod/c/memory.stat":           "cache 1\ninactive_file 1\ntotal_inactive_file 300\n",
		"memory/pod/c/memory.oom_control":    "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n",
	}
	for name, tc := range map[string]struct {
		groups []procfs.Cgroup
		files  map[string]string
		want   Usage
	}{
		"version 2": {[]procfs.Cgroup{{Path: "/" + scope}}, map[string]string{
			scope + "cpu.stat":       "usage_usec 5000\nuser_usec 1\nnr_periods 0\nnr_throttled 0\n",
			scope + "cpu.max":        "max 100000\n",
			scope + "cpu.pressure":   pressure,
			scope + "memory.max":     "4096\n",
			scope + "memory.current": "1000\n",
			scope + "memory.stat":    "anon 1\ninactive_file 300\nactive_file 5\n",
			scope + "memory.events":  "low 0\noom 3\noom_kill 2\noom_group_kill 0\n",
			slice + "cpu.stat":       "usage_usec 9000\nnr_periods 152\nnr_throttled 94\n",
			slice + "cpu.max":        "25000 100000\n",
			slice + "memory.max":     "8192\n",
		}, limited},
		"hybrid":                     {legacy(""), hybrid, limited},
		"hybrid, mounted as subtree": {legacy("/docker/node"), hybrid, limited},
		"hybrid, without controllers": {
			[]procfs.Cgroup{{HierarchyID: 1, Controllers: []string{"memory"}, Path: "/"}, {Path: "/pod/c"}},
			map[string]string{"unified/pod/c/cpu.stat": "usage_usec 5000\n", "memory/memory.usage_in_bytes": "1000\n"},
			Usage{CPU: 5e6, CPUWait: Unknown, OOMKills: Unknown, CPULimit: Unknown, Memory: Unknown, MemoryLimit: Unknown},
		},
	} {
		t.Run(name, func(t *testing.T) {
			root := t.TempDir()
			for file, text := range tc.files {
				dir := filepath.Join(root, filepath.Dir(file))
				err := errors.Join(
					os.MkdirAll(dir, 0o700),
					os.WriteFile(dir+"/cgroup.procs", nil, 0o600),
					os.WriteFile(filepath.Join(root, file), []byte(text), 0o600),
				)
				if err != nil {
					t.Fatal(err)
				}
			}
			m := newMeter(root, tc.groups, func(dir string) string { return dir })
			m.InPod = true
			if got, err := m.Read(); got != tc.want || err != nil {
				t.Errorf("Read() = %+v, %v, want %+v", got, err, tc.want)
			}
			if err := os.RemoveAll(root); err != nil {
				t.Fatal(err)
			}
			if got, err := m.Read(); err == nil {
				t.Errorf("Read() = %+v after the removal, want an error", got)
			}
		})
	}
}
