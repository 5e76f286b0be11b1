package traffic

import (
	"os/exec"

	"trivet/internal/sys/cgroup"
	"trivet/node/traffic/podfs"
	"trivet/node/workload"
)

// The memory that the lookups of one namespace, and of all, may leave charged to the node, in
// bytes. A file takes about 1.3 KiB, and Linux frees those that no pod uses.
const namespaceLookupMemory, lookupMemory = 32 << 20, 128 << 20

// newResolver returns the resolver for the paths of pods, whose helpers run command in tree.
// It returns nil if tree is nil.
func newResolver(tree *cgroup.Subtree, command func() *exec.Cmd, workloads func() (*workload.Set, <-chan struct{})) *podfs.Resolver {
	if tree == nil {
		return nil
	}
	return podfs.NewResolver(podfs.Helpers{Command: command, Confine: func(namespace string, pid int) error {
		// A namespace without pods keeps nothing in memory.
		present := []string{namespace}
		set, _ := workloads()
		for _, w := range set.Workloads {
			present = append(present, w.Namespace)
		}
		tree.RemoveTenants(present)
		return tree.Confine(pid, namespace, namespaceLookupMemory, lookupMemory)
	}})
}
