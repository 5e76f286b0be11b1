//go:build linux

package traffic

import (
	"os"
	"runtime"
	"runtime/debug"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"golang.org/x/sys/unix"

	"trivet/internal/fairshare"
)

const (
	// maxMemory is the most that the process plans with, in bytes.
	maxMemory = 4 << 30
	// maxTenantCPUs is the most that one tenant may use while others are active.
	maxTenantCPUs = 2
)

// claimResources returns the pool from which pods and clients are served, given the bytes of
// memory that the node's limit leaves to this process. It also sets the garbage collector's limit.
func claimResources(memory int64, reg prometheus.Registerer) *fairshare.Pool {
	var machine unix.Sysinfo_t
	if unix.Sysinfo(&machine) == nil {
		memory = min(memory, int64(machine.Totalram)*int64(machine.Unit)/2)
	}
	memory = min(memory, maxMemory)
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(memory / 8 * 7)
	}
	files := unix.Rlimit{Cur: 1024}
	_ = unix.Getrlimit(unix.RLIMIT_NOFILE, &files) // every system allows that many

	// The rest is for garbage, and for what the process needs for itself.
	total := fairshare.Cost{Bytes: memory / 8 * 5, Files: int64(min(files.Cur, 1<<30)) / 10 * 9}
	pool := fairshare.NewPool(total, min(float64(runtime.GOMAXPROCS(0))/4, maxTenantCPUs))
	for resource, used := range map[string]func(fairshare.Cost) int64{
		"memory": func(c fairshare.Cost) int64 { return c.Bytes }, "descriptors": func(c fairshare.Cost) int64 { return c.Files },
	} {
		promauto.With(reg).NewGaugeFunc(prometheus.GaugeOpts{
			Name: "trivet_node_traffic_budget_ratio", Help: "The part of the traffic process's budget that pods and clients hold, by resource.",
			ConstLabels: prometheus.Labels{"resource": resource},
		}, func() float64 {
			held, _ := pool.Usage()
			return float64(used(held)) / float64(used(total))
		})
	}
	return pool
}
