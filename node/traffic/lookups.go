//go:build linux

package traffic

import (
	"errors"

	"trivet/internal/fairshare"
	"trivet/node/traffic/podfs"
	"trivet/node/workload"
)

// The memory that the lookups of one namespace, and of all, may leave charged to the node, in
// bytes. A file takes about 1.3 KiB, and Linux frees those that no pod uses.
const namespaceLookupMemory, lookupMemory = 32 << 20, 128 << 20

var errNoShareForHelper = errors.New("the namespace has used up its share of the node's memory")

// newResolver returns the resolver for the paths of pods, or nil if cfg has no cgroup.
func newResolver(cfg ProcessConfig, resources *fairshare.Pool, workloads func() (*workload.Set, <-chan struct{})) *podfs.Resolver {
	if cfg.Cgroup == nil {
		return nil
	}
	confine := func(namespace string, pid int) (release func(), err error) {
		// A namespace without pods keeps nothing in memory.
		present := []string{namespace}
		set, _ := workloads()
		for _, w := range set.Workloads {
			present = append(present, w.Namespace)
		}
		cfg.Cgroup.RemoveTenants(present)
		if err := cfg.Cgroup.Confine(pid, namespace, namespaceLookupMemory, lookupMemory); err != nil {
			return nil, err
		}
		account, cost := resources.Open(workload.NamespaceTenant(namespace)), fairshare.Bytes(podfs.HelperMemory)
		// A pod cannot multiply this cost, and it must fit even while other tenants hold most memory.
		if !account.Take(cost, fairshare.Urgent) {
			return nil, errNoShareForHelper
		}
		return func() { account.Give(cost) }, nil
	}
	return podfs.NewResolver(podfs.Helpers{Command: cfg.LookupCommand, Confine: confine})
}
