//go:build linux

package kubetest

import (
	"bytes"
	"context"
	"fmt"
)

// VMNode is the name of the node that [Cluster.StartVM] adds. Its pods must tolerate the
// taint "emulated".
const VMNode = "ip-10-200-0-21.eu-west-1.compute.internal"

// A VM is a node in an emulated machine with systemd, containerd 2 and only cgroup v2. It
// is tens of times slower than the other nodes, and it ends with the cluster.
type VM struct{ cluster *Cluster }

// StartVM adds the node and waits until it is ready, which takes minutes. The node has
// [Toolbox] and the images of trivet with the given tags, and cannot load others. A
// reused cluster keeps its machine for as long as the tags are the same.
func (c *Cluster) StartVM(ctx context.Context, tags ...string) (*VM, error) {
	if out, err := c.scriptNamed(ctx, "vm.sh", "check").CombinedOutput(); err != nil {
		return nil, fmt.Errorf("%w: %s", ErrUnsupported, bytes.TrimSpace(out))
	}
	images := []string{Toolbox}
	for _, tag := range tags {
		images = append(images, repository+":"+tag)
	}
	_, err := output(c.scriptNamed(ctx, "vm.sh", "up", images...))
	return &VM{c}, err
}

// Run runs a shell script as root and returns its standard output.
func (v *VM) Run(ctx context.Context, script string) (string, error) {
	return output(v.cluster.scriptNamed(ctx, "vm.sh", "exec", script))
}

// Reboot restarts the machine and waits until its kubelet runs.
func (v *VM) Reboot(ctx context.Context) error {
	_, err := output(v.cluster.scriptNamed(ctx, "vm.sh", "reboot"))
	return err
}

// Close removes the node, unless the cluster was running before [Start].
func (v *VM) Close(ctx context.Context) error {
	if v.cluster.stop == nil {
		return nil
	}
	_, err := output(v.cluster.scriptNamed(ctx, "vm.sh", "down"))
	return err
}
