//go:build linux

package kubetest

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/prometheus/procfs"
	corev1 "k8s.io/api/core/v1"

	"trivet/internal/auth/pki"
	"trivet/internal/kube/kubeapi"
)

// IssuingCA returns a new CA whose certificates the installation trusts.
func (c *Cluster) IssuingCA(ctx context.Context) (*pki.CA, error) {
	var secret corev1.Secret
	if err := c.Admin.Get(ctx, kubeapi.Secrets, Namespace, "trivet-ca", &secret); err != nil {
		return nil, err
	}
	root, err := pki.ParseRoot(secret.Data["root.crt"], secret.Data["root.key"])
	if err != nil {
		return nil, err
	}
	return root.NewCA(time.Now())
}

// ServerPID returns the ID that the process in a server's pod has on this machine.
func (c *Cluster) ServerPID(ctx context.Context, name string) (int, error) {
	var pod corev1.Pod
	if err := c.Admin.Get(ctx, kubeapi.Pods, Namespace, name, &pod); err != nil {
		return 0, err
	}
	procs, err := procfs.AllProcs()
	if err != nil {
		return 0, err
	}
	for _, p := range procs {
		cgroups, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cgroup", p.PID)) // the process may have exited
		if comm, _ := p.Comm(); comm == "trivet" && strings.Contains(string(cgroups), string(pod.UID)) {
			return p.PID, nil
		}
	}
	return 0, fmt.Errorf("pod %s has no server process", name)
}
