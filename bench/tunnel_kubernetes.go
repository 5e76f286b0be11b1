//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"trivet/internal/sys/netns"
	"trivet/test/kit/kubetest"
)

// dropPodProxy is an nftables rule set that drops a host's packets to the servers' main port.
const dropPodProxy = "table ip firewall { chain output { type filter hook output priority 0; tcp dport 7400 drop; }; }"

// kubectlReady matches the output of "kubectl port-forward" once it listens.
var kubectlReady = regexp.MustCompile(`Forwarding from`)

// startOnKubernetes connects the laptop with the replica of benchWorkload on the first node.
func (t *testbed) startOnKubernetes(ctx context.Context, s tunnelSuite) error {
	c := t.kube.cluster
	pod, err := c.Kubectl(ctx, nil, "-n", "bench", "get", "pods", "--field-selector", "spec.nodeName="+kubetest.Node1,
		"-o", "jsonpath={.items[0].metadata.name} {.items[0].status.podIP}")
	if err != nil {
		return err
	}
	podName, podIP, _ := strings.Cut(pod, " ")
	t.pids[roleKubernetes], err = t.kube.findProcesses(func(args []string) bool {
		return slices.Contains([]string{"kube-apiserver", "kubelet", "containerd"}, filepath.Base(args[0]))
	})
	if err != nil {
		return err
	}
	if t.subject == subjectKubectl {
		return t.startKubectl(ctx, s, podName)
	}

	// Callers on the node itself could be probes, whose connections take another path.
	t.entryHost, err = t.openPod(kubetest.Node2)
	if err != nil {
		return err
	}
	t.localHost, t.entry = netHost{ns: c.Net(kubetest.Laptop)}, net.JoinHostPort(podIP, "8080")
	for r, command := range map[role]string{roleNode: "node", roleRelay: "server"} {
		t.pids[r], err = t.kube.findDaemons(command)
		if err != nil {
			return err
		}
	}
	if err := t.startLocal(ctx, s); err != nil {
		return err
	}
	p := t.addProcess(t.localHost, "intercept", c.Binary(),
		"intercept", "web", "--name", benchName, "--all", "--port", formatPort(t.local))
	p.Env, p.ClearEnv = t.kube.developerEnv(), true
	return t.startClient(ctx, p)
}

// startKubectl runs the local process in a pod's network, and the callers on the laptop.
func (t *testbed) startKubectl(ctx context.Context, s tunnelSuite, pod string) error {
	c := t.kube.cluster
	tools, err := kubetest.FindTools(ctx)
	if err != nil {
		return err
	}
	t.entryHost, t.entry = netHost{ns: c.Net(kubetest.Laptop)}, t.addrs[1]
	t.localHost, err = t.openPod(kubetest.Node1)
	if err != nil {
		return err
	}
	if err := t.startLocal(ctx, s); err != nil {
		return err
	}
	p := t.addProcess(t.entryHost, "kubectl", tools.Path("kubectl"),
		"--kubeconfig", c.AdminConfig(), "-n", "bench", "port-forward", pod, formatPort(t.entry)+":"+formatPort(t.local))
	p.Env, p.ClearEnv = t.kube.developerEnv(), true
	// kubectl exits when a connection is reset, as at the end of a measurement.
	t.prepare = func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, testbedStartTimeout)
		defer cancel()
		if err := p.Stop(); err != nil {
			return err
		}
		_, err := startAndMatch(ctx, p, kubectlReady)
		t.pids[roleClient] = []int{p.PID()}
		return err
	}
	return nil
}

// openPod returns the network of the replica on node. Stop closes it.
func (t *testbed) openPod(node string) (netHost, error) {
	pids, err := t.kube.cluster.FindProcesses(node, func(args []string) bool { return args[0] == "sample" })
	if len(pids) == 0 {
		return netHost{}, errors.Join(err, fmt.Errorf("%s has no replica", node))
	}
	ns, err := netns.Open(fmt.Sprintf("/proc/%d/ns/net", pids[0]))
	if err != nil {
		return netHost{}, err
	}
	t.podNets = append(t.podNets, ns)
	return netHost{ns: ns}, nil
}

// findDaemons returns the main processes of the pods that run a command of trivet.
func (b *kubernetesBench) findDaemons(command string) ([]int, error) {
	return b.findProcesses(func(args []string) bool {
		return slices.Equal(args[:min(len(args), 3)], []string{"/trivet", command, "--config"})
	})
}

// findProcesses returns the matching processes of all hosts. It fails if there is none.
func (b *kubernetesBench) findProcesses(match func(args []string) bool) (all []int, _ error) {
	for _, host := range append([]string{kubetest.Control}, kubetest.Nodes...) {
		pids, err := b.cluster.FindProcesses(host, match)
		if err != nil {
			return nil, err
		}
		all = append(all, pids...)
	}
	if len(all) == 0 {
		return nil, errors.New("the cluster lacks a process whose CPU time is measured")
	}
	return all, nil
}
